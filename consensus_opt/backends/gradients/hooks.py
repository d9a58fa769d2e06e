"""The hooks of an averager. A parameter has only one: a newer optimizer takes it over."""

from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

_HOOKS: Any = WeakIdKeyDictionary()
"""Our hook on each parameter."""


class _Hook(NamedTuple):
    handle: RemovableHandle
    spans_workers: bool


def add_hook(parameter: Any, on_gradient: Callable[[Tensor], None], spans_workers: bool) -> Any:
    """Call back once the gradient has been accumulated, and return the hook's handle.

    A frozen parameter is hooked too, because the script may unfreeze it before any pass.
    """
    if parameter in _HOOKS:
        _HOOKS[parameter].handle.remove()
    is_trained = parameter.requires_grad
    parameter.requires_grad_(True)
    handle = parameter.register_post_accumulate_grad_hook(on_gradient)
    _HOOKS[parameter] = _Hook(handle, spans_workers)
    parameter.requires_grad_(is_trained)
    return handle


def remove_hooks_across_workers(parameters: list[Tensor]) -> None:
    """Remove the hooks by which an earlier optimizer averages these gradients over all nodes."""
    for parameter in parameters:
        if parameter in _HOOKS and _HOOKS[parameter].spans_workers:
            _HOOKS.pop(parameter).handle.remove()


def can_train(parameter: Tensor) -> bool:
    """Tell whether a parameter could require a gradient, and so take a hook."""
    is_differentiable = parameter.is_floating_point() or parameter.is_complex()
    return is_differentiable and parameter.is_leaf and not parameter.is_inference()
