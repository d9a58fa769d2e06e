"""A wrapper that behaves as a ``torch.optim.Optimizer`` in every respect, without consensus logic.

What the inner optimizer has is looked up each time, never copied (contract C5).
"""

from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
from torch import Tensor

from consensus_opt.optimizer.grad_scaler import (
    SCALER_ATTRIBUTES,
    ScaledStep,
    forget,
    refuse_inner_steps,
)
from consensus_opt.rounds.extensions.extension import Step

_SETTINGS = (bool, int, float, str, Tensor, tuple, list, dict)


class Wrapper(torch.optim.Optimizer):
    """Forwards the attributes of an inner optimizer, and steps under ``GradScaler``."""

    _step_supports_amp_scaling = True
    _forwards_methods = False
    _after_all: Callable[[], None] | None = None
    """Follows each step, its hooks, and what those have deferred."""

    def _wrap(self, optimizer: Any) -> None:
        super().__init__(optimizer.param_groups, getattr(optimizer, "defaults", {}))
        for name in ("param_groups", "state", "defaults"):
            if hasattr(optimizer, name):  # __getattr__ finds those of the inner optimizer (C5)
                delattr(self, name)
        self._inner = optimizer
        self._is_stepping = False
        self._scaled: ScaledStep | None = None
        self._last: Step | None = None
        refuse_inner_steps(self, optimizer)

    @staticmethod
    def profile_hook_step(func: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap ``step`` and its hooks: they see unscaled gradients, and leave no scale (C12)."""
        hooked = torch.optim.Optimizer.profile_hook_step(func)

        @wraps(func)
        def step(self: Wrapper, *arguments: Any, **keywords: Any) -> Any:
            own = vars(self)
            try:
                own["_is_stepping"] = True
                if "found_inf" in own and own["_scaled"] is None:  # subclasses come here twice
                    own["_scaled"] = ScaledStep(self, self._inner)
                result = hooked(self, *arguments, **keywords)
            except BaseException:
                forget(self)
                own.pop("_deferred", None)
                raise
            finally:
                own.update(_scaled=None, _is_stepping=False)
            if "_deferred" in own:
                for action in own.pop("_deferred"):
                    action()
            if self._after_all is not None:
                self._after_all()
            return result

        return step

    def _defer(self, action: Callable[[], None]) -> None:
        """Run this after the present step and all of its hooks, so that it may add hooks."""
        vars(self).setdefault("_deferred", []).append(action)

    @property
    def inner(self) -> torch.optim.Optimizer:
        """The wrapped optimizer."""
        inner: torch.optim.Optimizer = self._inner
        return inner

    @property
    def step_applied(self) -> bool:
        """Whether the last ``step()`` changed parameters: False after an overflow under AMP."""
        return self._last is None or self._last.is_applied

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients; allowed at any time."""
        if set_to_none:  # torch's default; others do not take the argument
            self._inner.zero_grad()
        else:
            self._inner.zero_grad(set_to_none=False)

    def __getattr__(self, name: str) -> Any:
        """Return a setting of the inner optimizer, or ``sync_lookahead``, which is local.

        Under ``quantized_gradients()`` the backward pass communicates, so other methods are
        forwarded too, such as those of ``ZeroRedundancyOptimizer``. Otherwise they raise, because
        they would bypass the communication.
        """
        inner, hint = vars(self).get("_inner"), ""
        if not _is_own(name) and hasattr(inner, name):
            value = getattr(inner, name)
            if name == "sync_lookahead" or value is None or isinstance(value, _SETTINGS):
                return value
            hint = f", and the optimizer inside has; write optimizer.inner.{name}"
            if name.endswith("_step") and hasattr(inner, "base_optimizer"):  # of SAM
                hint = (
                    ", and with that of the optimizer inside no round would come; wrap what takes "
                    "the step: optimizer.base_optimizer = ConsensusOptimizer("
                    "optimizer.base_optimizer, ...)"
                )
            elif self._forwards_methods:
                return value
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}{hint}")

    def __setattr__(self, name: str, value: Any) -> None:
        """Forward the assignment if only the inner optimizer has the attribute."""
        own = _is_own(name) or name in vars(self) or hasattr(type(self), name)
        if not own and hasattr(vars(self).get("_inner"), name):
            setattr(self._inner, name, value)
        else:
            super().__setattr__(name, value)


def _is_own(name: str) -> bool:
    """Tell whether an attribute is never taken from the inner optimizer, where it may be stale."""
    if name == "_join_config":  # torch's Join sets it, and ZeroRedundancyOptimizer reads it
        return False
    return name.startswith("_") or name in SCALER_ATTRIBUTES
