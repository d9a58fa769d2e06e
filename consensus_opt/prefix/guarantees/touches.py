"""Sees each use of a weight outside of the passes and the optimizer's step.

In those gaps the weights have a subclass with a ``__torch_function__``, and so do the views that a
script takes of them. A pass or a step gets plain parameters, and so costs what it always does.
"""

import gc
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from itertools import chain
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn
from torch._C import DisableTorchFunctionSubclass
from torch.overrides import handle_torch_function, has_torch_function_unary
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.prefix.guarantees.common_model import CommonModel
from consensus_opt.prefix.guarantees.writes import Call, shares_memory

_ALIASES = {"data", "detach"}
"""These read nothing by themselves."""
_VALUES = {"data", "T", "mT", "H", "mH", "real", "imag", "_local_tensor"}
"""All other attributes are metadata, and so are these methods."""
_METADATA = {
    *("size", "dim", "ndimension", "numel", "nelement", "stride", "storage_offset", "__len__"),
    *("element_size", "get_device", "requires_grad_", "retain_grad", "__hash__", "__dir__"),
}


class Watch:
    """The weights of a process, and their views; it keeps no model alive.

    Args:
        on_use: Makes a call that needs the values of some of them, and returns its result.
    """

    def __init__(self, on_use: Callable[[Call, list[Tensor]], Any]) -> None:
        self._on_use = on_use
        self._watched_kind = cache(self._subclass)
        self._plain_kinds: dict[type, type] = {}
        self._owners: Any = WeakIdKeyDictionary()  # the weight of each view
        self._models: list[ref[CommonModel]] = []

    @property
    def is_on(self) -> bool:
        return bool(self._models)

    def start(self, models: Iterable[CommonModel]) -> None:
        """Watch the weights of these models, and the living views that a script has taken."""
        self.stop()
        self._models = list(map(ref, models))
        watched_kind = self._watched_kind
        for each in self._tensors():
            each.__class__ = watched_kind(type(each))

    def stop(self) -> None:
        """Give all of them their own classes."""
        for each in self._tensors():
            each.__class__ = self._plain_kinds.get(type(each), type(each))
        self._models = []

    def _tensors(self) -> list[Tensor]:
        models = filter(None, (each() for each in self._models))
        return [*chain(*(each.watched for each in models)), *self._owners] if self.is_on else []

    def find_views(self, weights: Iterable[Tensor]) -> None:
        """Adopt the views that exist already, as in a state dict; call it before we make any."""
        by_address = {each.data_ptr(): each for each in weights if type(each) is nn.Parameter}
        for each in gc.get_objects():
            if type(each) is Tensor and each.layout == torch.strided and each.numel():
                with suppress(KeyError, RuntimeError):  # some tensors have no address
                    self._owners[each] = by_address[each.data_ptr()]

    def owner(self, tensor: Tensor) -> Tensor:
        """Return the weight of which this is a view, or else the tensor itself."""
        weight = self._owners.get(tensor)
        return weight if weight is not None and shares_memory(tensor, weight) else tensor

    def _subclass(self, kind: Any) -> Any:
        if kind in self._plain_kinds:
            return kind

        def use(_: type, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            return self._use(Call(function, args, kwargs or {}))

        members = {
            "__slots__": (),
            "__torch_function__": classmethod(use),
            "__deepcopy__": _seen(kind.__deepcopy__),
            "grad": property(_get_gradient, _set_gradient),
        }
        if (shard := getattr(kind, "_local_tensor", None)) is not None:  # of a DTensor
            members["_local_tensor"] = property(_seen(shard.__get__), shard.__set__)
        watched = type(kind.__name__, (kind,), members)
        self._plain_kinds[watched] = kind
        return watched

    def _use(self, call: Call) -> Any:
        """Make a call with the arguments' own classes, so that no copy or file gets ours."""
        watched = {id(each): each for each in call.tensors() if type(each) in self._plain_kinds}
        tensors = list(watched.values())
        for each in tensors:
            each.__class__ = self._plain_kinds[type(each)]
        try:
            if _is_metadata(call) or not self.is_on:
                return call.run()
            gets_alias = call.name in _ALIASES and not call.sets
            result = call.run() if gets_alias else self._on_use(call, tensors)
            if isinstance(result, Tensor) and id(result) not in watched and tensors:
                with DisableTorchFunctionSubclass():
                    weight = self.owner(tensors[0])
                    if shares_memory(result, weight) and call.name != "_local_tensor":
                        self._owners[result] = weight
                        tensors.append(result)
            return result
        finally:
            for each in tensors if self.is_on else ():
                each.__class__ = self._watched_kind(type(each))


def _is_metadata(call: Call) -> bool:
    name = call.name
    if call.is_attribute:
        return name not in _VALUES
    is_factory = name.startswith("new") or name.endswith("_like")
    return name in _METADATA or is_factory or name.startswith(("is_", "register_"))


def _seen(function: Any) -> Callable[..., Any]:
    """Return a method that goes through ``__torch_function__``, as torch's own do."""

    def method(tensor: Tensor, *args: Any) -> Any:
        if has_torch_function_unary(tensor):
            return handle_torch_function(function, (tensor,), tensor, *args)
        return function(tensor, *args)

    return method


# Each step reaches every gradient several times, and these two are far faster than ``_use``.
_GRADIENT: Any = torch._C.TensorBase.grad


def _get_gradient(tensor: Tensor) -> Any:
    with DisableTorchFunctionSubclass():
        return _GRADIENT.__get__(tensor)


def _set_gradient(tensor: Tensor, gradient: Tensor | None) -> None:
    with DisableTorchFunctionSubclass():
        _GRADIENT.__set__(tensor, gradient)
