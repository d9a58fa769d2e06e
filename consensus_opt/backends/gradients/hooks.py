"""The hooks of an averager. A parameter has only one: a newer optimizer takes it over."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

_HOOKS: Any = WeakIdKeyDictionary()
"""Our hook on each parameter."""


class _Hook(NamedTuple):
    handle: Any
    spans_workers: bool


class ParameterHooks:
    """The hooks on an optimizer and on its parameters, which can be removed together."""

    def __init__(self, spans_workers: bool) -> None:
        self._spans_workers = spans_workers
        self._undo = ExitStack()

    def add(self, parameter: Any, on_gradient: Callable[[Tensor], None]) -> None:
        """Call back once the gradient has been accumulated.

        A frozen parameter is hooked too, because the script may unfreeze it before any pass.
        """
        if parameter in _HOOKS:
            _HOOKS[parameter].handle.remove()
        is_trained = parameter.requires_grad
        parameter.requires_grad_(True)
        handle = parameter.register_post_accumulate_grad_hook(on_gradient)
        _HOOKS[parameter] = _Hook(handle, self._spans_workers)
        parameter.requires_grad_(is_trained)
        self._undo.enter_context(handle)

    def around_step(
        self, optimizer: Any, before: Callable[..., None], after: Callable[..., None]
    ) -> None:
        """Hook ``step()``, ahead of the script's hooks: these may clip the averaged gradients."""
        handle = self._undo.enter_context(optimizer.register_step_pre_hook(before))
        optimizer._optimizer_step_pre_hooks.move_to_end(handle.id, last=False)
        self._undo.enter_context(optimizer.register_step_post_hook(after))

    def remove(self) -> None:
        """Remove all of them."""
        self._undo.close()


def remove_hooks_across_workers(parameters: list[Tensor]) -> None:
    """Remove the hooks by which an earlier optimizer averages these gradients over all nodes."""
    for parameter in parameters:
        if parameter in _HOOKS and _HOOKS[parameter].spans_workers:
            _HOOKS.pop(parameter).handle.remove()


def can_train(parameter: Tensor) -> bool:
    """Tell whether a parameter could require a gradient, and so take a hook."""
    is_differentiable = parameter.is_floating_point() or parameter.is_complex()
    return is_differentiable and parameter.is_leaf and not parameter.is_inference()
