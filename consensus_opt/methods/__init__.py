"""What the workers do, as frozen values: timing + average + force + control."""

from consensus_opt.methods.method import Method

__all__ = ["Method"]
