"""The former place of :mod:`consensus_opt.sharpness`."""

from consensus_opt.deprecation import moved

_NAMES = "Loss Sharpness along epsilon_sharpness hessian inverse_mean_valley low_pass plane"
__all__ = _NAMES.split()
__getattr__ = moved(__name__, **{name: f"consensus_opt.sharpness.{name}" for name in __all__})
