"""How an inner optimizer steps under ``torch.amp.GradScaler`` (contract C4)."""

from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property, partial
from types import FrameType
from typing import Any
from weakref import ref

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler, OptState

from consensus_opt.patching import find_caller, instances
from consensus_opt.worker.step import Step

SCALER_ATTRIBUTES = ("grad_scale", "found_inf")
"""What GradScaler sets on an optimizer for one step."""


class ScaledStep(Step):
    """A step under GradScaler, with the loss scale and the overflow flag of that step.

    GradScaler always calls ``step()`` of an optimizer that says ``_step_supports_amp_scaling``, and
    passes its loss scale and whether gradients overflowed. Gradients are unscaled here, before the
    user's step hooks see them, unless the inner optimizer does so itself (fused ones do).

    Attributes:
        found_inf: Not 0 after an overflow.
        scale: The loss scale that is still in the gradients, or None.
    """

    def __init__(self, wrapper: torch.optim.Optimizer, inner: Any) -> None:
        super().__init__(self._update)
        self._inner = inner
        self.found_inf: Tensor | int | None = getattr(wrapper, "found_inf", None)
        scale: Tensor | None = getattr(wrapper, "grad_scale", None)
        is_unscaled = scale is None or _stages().get(id(inner)) is OptState.UNSCALED
        self.scale = None if is_unscaled else scale
        self._unscales = getattr(inner, "_step_supports_amp_scaling", False)
        self._unscale({id(p): p for g in wrapper.param_groups for p in g["params"]}.values())
        self.has_gradients = self.scale is None

    @cached_property
    def is_applied(self) -> bool:  # type: ignore[override]  # a cached property is writable
        """Whether the step changes parameters. On a GPU this costs one host sync."""
        return not self.found_inf  # None, a tensor, or 0 where no parameter had a gradient

    def skip(self) -> None:
        """Leave the update out, as after an overflow; the loss scale stays."""
        self.is_applied = self._unscales = False

    def _unscale(self, parameters: Iterable[Tensor]) -> None:
        """Divide gradients by the loss scale, as GradScaler's ``unscale_`` does."""
        if self.scale is None or self._unscales or not self.is_applied:
            return
        inverse = self.scale.double().reciprocal().float()
        found = [parameter.grad for parameter in parameters if parameter.grad is not None]
        for device in {gradient.device for gradient in found}:
            here = [gradient for gradient in found if gradient.device == device]
            torch._foreach_mul_(here, inverse.to(device))
        self.scale = None

    def _update(self, /, *arguments: Any, **keywords: Any) -> Any:
        if self.found_inf is not None and self._unscales:
            self._inner.grad_scale, self._inner.found_inf = self.scale, self.found_inf
            try:
                return self._inner.step(*arguments, **keywords)
            finally:
                forget(self._inner)
        return self._inner.step(*arguments, **keywords) if self.is_applied else None


def scalers_of(wrapper: Any) -> list[GradScaler]:
    """Return the scalers that are taking a step with this optimizer; the search is slow."""
    keys = {id(wrapper), id(wrapper.inner)}  # under the prefix, a scaler knows only the inner one
    found = instances(GradScaler)
    return [
        scaler
        for scaler in found
        if keys.intersection(getattr(scaler, "_per_optimizer_states", ()))
    ]


def forget(optimizer: object) -> None:
    """Delete ``grad_scale`` and ``found_inf`` from an optimizer, or the next step reuses them."""
    for name in SCALER_ATTRIBUTES:
        vars(optimizer).pop(name, None)


def refuse_inner_steps(wrapper: torch.optim.Optimizer, inner: Any) -> None:
    """Make ``scaler.step(inner)`` raise after ``scaler.unscale_(wrapper)``, with a step hook."""
    with suppress(AttributeError):  # not every optimizer has hooks
        inner.register_step_pre_hook(partial(_refuse, ref(wrapper)))


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _refuse(found: ref[Any], inner: object, *_: object) -> None:
    wrapper = found()
    if wrapper is None or wrapper._is_stepping:
        return
    stages = _stages()
    if id(inner) in stages and stages.get(id(wrapper)) is OptState.UNSCALED:
        forget(inner)
        raise RuntimeError(
            "scaler.unscale_() was given the ConsensusOptimizer, and scaler.step() the optimizer "
            "inside it: gradients would be divided twice, and no round would come; write "
            "scaler.step(optimizer) with the ConsensusOptimizer too"
        )


def _stages() -> dict[int, OptState]:
    """Return the stage of each optimizer, by ``id``, in the GradScaler that is calling ``step``.

    A scaler tracks optimizers by ``id``, so after ``scaler.unscale_(wrapper.inner)`` it assumes
    that the wrapper's gradients are still scaled. That call leaves no mark on an optimizer or a
    gradient, and torch warns of a ``step`` that asks for the scaler. So only the call stack shows
    it. The frame is known by its object, whatever decorates or overrides the method.
    """
    frame = find_caller(_is_step_of_scaler)
    scaler = frame.f_locals["self"] if frame else None
    states = getattr(scaler, "_per_optimizer_states", {})  # a scaler that is disabled has none
    return {key: state["stage"] for key, state in states.items()}


def _is_step_of_scaler(frame: FrameType) -> bool:
    return frame.f_code.co_name == "step" and isinstance(frame.f_locals.get("self"), GradScaler)
