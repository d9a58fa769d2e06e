"""Finds the DistributedDataParallel of an optimizer's parameters, if ``model=`` does not have it.

Most scripts make the optimizer before DDP, and some pass ``ddp.module`` or no model. A parameter
does not know its DDP, so there are two ways to it. The garbage collector lists those that exist.
Until the first step, torch's hook for the registration of submodules announces new ones. A global
forward hook would find both, but ``torch.compile`` warns of such a hook, and traces it.

Such a DDP is reported in its first forward pass, so the script has time to configure it.

Under ``quantized_gradients()`` the search never ends, because scripts make a new DDP to unfreeze
layers. Such a DDP is reported in the step that follows its first forward pass.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary, finalize, ref

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends import ddp, process_groups
from consensus_opt.patching import WeakHook, instances

_LISTENERS: list[WeakHook] = []
_GLOBAL_HOOK = ExitStack()
"""All listeners share it: a finalizer that removed one of several could break torch's loop."""


@contextmanager
def _reporting_to(listener: WeakHook) -> Iterator[None]:
    """Tell a listener of each DDP that is made, with the module that it wraps."""
    if not _LISTENERS:
        _GLOBAL_HOOK.enter_context(register_module_module_registration_hook(_report))
    _LISTENERS.append(listener)
    yield
    _LISTENERS.remove(listener)
    if not _LISTENERS:
        _GLOBAL_HOOK.close()


def _report(module: nn.Module, name: str, child: nn.Module | None) -> None:
    if isinstance(module, DDP) and child is not None:
        for listener in _LISTENERS:
            listener(module, child)


class DDPWatch:
    """Reports each DDP around an optimizer's parameters, once :meth:`search` has begun.

    Attributes:
        found: The DDPs so far, each with a weak reference to the module that ``replicate()`` made
            it for, or None.
        on_construction: Until the first step, it is called inside the constructor of each DDP, with
            that DDP's number of ranks and the parameters that it does not ignore.
    """

    on_construction: Callable[[int, list[Tensor]], None] | None = None

    def __init__(self, parameters: Callable[[], list[Tensor]], models: list[nn.Module]) -> None:
        self._parameters = parameters
        self._models = models
        self.found: WeakKeyDictionary[DDP, ref[nn.Module] | None] = WeakKeyDictionary()
        self._numbers: dict[tuple[int, ...], int] = {}  # of each DDP, by its parameters' ids
        self._rebuilt: list[ref[nn.Module]] = []
        self._pending: WeakKeyDictionary[nn.Module, Any] = WeakKeyDictionary()  # with their hooks
        self._hooks = ExitStack()
        finalize(self, self._hooks.close)

    def search(self, on_found: Callable[[DDP, Any], None], never_ends: bool) -> None:
        """Begin the search anew. ``on_found`` gets each DDP and its owner, also the known ones."""
        self._hooks.close()
        self._pending.clear()
        self._on_found = on_found
        self._never_ends = never_ends
        self._has_stepped = False
        self.on_construction = None
        for each, owner in self._known().items():
            self._report(each, owner)
        if not self._are_all_inside(self.found):
            self._hooks.enter_context(_reporting_to(WeakHook(self._on_registration)))
            for module in _all_wrappers():
                self._expect(module, module, module.register_forward_pre_hook)

    def given(self) -> dict[DDP, Any]:
        """Return the DDPs in the optimizer's first model, with their owners."""
        return ddp.find(self._models[0]) if self._models else {}

    def existing(self) -> list[DDP]:
        """Return the DDPs that a search would find now, without reporting them."""
        known = list(self._known())
        if self._are_all_inside(known):
            return known
        own = self._own()
        others = (each for module in _all_wrappers() for each in ddp.find(module))
        return known + [each for each in others if trained_ids(each.parameters()) & own]

    @property
    def has_any(self) -> bool:
        """Whether a DDP is known, even if it has yet to run."""
        return bool(self.found or self._pending)

    def constructed(self) -> list[DDP]:
        """Return the DDPs that the search has met, also those that have yet to run."""
        return [each for each in (*self.found, *self._pending) if isinstance(each, DDP)]

    def _known(self) -> dict[DDP, Any]:
        known = {each: None if owner is None else owner() for each, owner in self.found.items()}
        return known | self.given()

    def _are_all_inside(self, wrappers: Iterable[DDP]) -> bool:
        inside = trained_ids(p for each in wrappers for p in each.parameters())
        return trained_ids(self._parameters()) <= inside

    def held(self) -> list[Tensor]:
        """Return the parameters of the optimizer, followed by those of its first model."""
        held = list(self._parameters())
        if self._models:
            held += self._models[0].parameters()
        return held

    def _own(self) -> set[int]:
        return trained_ids(self.held())

    def parameters_outside(self) -> list[Tensor]:
        """Return the parameters of the optimizer and of its model that no DDP holds so far."""
        inside = {id(p) for each in (*self.found, *self._pending) for p in each.parameters()}
        return [p for p in self.held() if id(p) not in inside]

    def number(self, found: DDP) -> int:
        """Count the DDPs. One that wraps a model anew keeps its number, and so its residuals."""
        return self._numbers.setdefault(tuple(map(id, found.parameters())), len(self._numbers))

    def _on_registration(self, module: DDP, child: nn.Module) -> None:
        if isinstance(child, nn.ParameterList):  # replicate() makes its DDP in a forward pass
            for owner in _replicated():
                self._expect(owner, owner, owner.register_forward_hook)
            return
        self._expect(module, child, module.register_forward_pre_hook)
        is_new = not hasattr(module, "module")  # a script may also assign to an existing DDP
        if self.on_construction is not None and is_new and not self._has_stepped:
            ignored = module.parameters_to_ignore
            held: list[Tensor] = [p for name, p in child.named_parameters() if name not in ignored]
            self.on_construction(module.process_group.size(), held)

    def _expect(self, module: nn.Module, inside: nn.Module, register: Callable[..., Any]) -> None:
        """Hook a module with a DDP, if ``inside`` has parameters of this optimizer."""
        if module not in self._pending and trained_ids(inside.parameters()) & self._own():
            hook = register(WeakHook(self._on_forward), prepend=True)
            self._pending[module] = self._hooks.enter_context(hook)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _on_forward(self, module: nn.Module, *_: Any) -> None:
        if not self._has_stepped:
            self._pending.pop(module).remove()
            self.add(module)
        elif torch.is_grad_enabled():  # only a step shows that this optimizer is still in use
            self._pending.pop(module).remove()
            self._rebuilt.append(ref(module))

    def add(self, model: nn.Module) -> None:
        """Report the new DDPs in a model that hold parameters of the optimizer."""
        own = self._own()
        for each, owner in ddp.find(model).items():
            if each not in self.found and trained_ids(each.parameters()) & own:
                self._report(each, owner)

    def _report(self, found: DDP, owner: Any) -> None:
        self.found[found] = None if owner is None else ref(owner)
        self._on_found(found, owner)

    def before_step(self) -> None:
        """End the search in the first step, and report the DDPs that were made since the last."""
        if not self._has_stepped:
            self._end_search()
        while self._rebuilt:
            if (module := self._rebuilt.pop(0)()) is not None:
                self.add(module)

    def _end_search(self) -> None:
        for module in list(self._pending):  # the script has called forward() itself, or not yet
            self._on_forward(module)
        self._hooks.close()
        self._has_stepped = True
        if self._never_ends:
            self._hooks.enter_context(_reporting_to(WeakHook(self._on_registration)))


def trained_ids(parameters: Iterable[Tensor]) -> set[int]:
    """Return the ``id`` of those parameters that require a gradient."""
    return {id(p) for p in parameters if p.requires_grad}


def _all_wrappers() -> list[nn.Module]:
    """Return the DDPs of this process, and the modules that ``replicate()`` was applied to."""
    return [*filter(_is_usable, instances(DDP)), *_replicated()]


def _is_usable(each: DDP) -> bool:
    """Tell whether a DDP is complete, is not part of ``replicate()``, and has a live group."""
    is_own = hasattr(each, "reducer") and not isinstance(each.module, nn.ParameterList)
    return is_own and process_groups.is_open(each.process_group)


def _replicated() -> list[nn.Module]:
    composable = sys.modules.get("torch.distributed._composable.replicate")
    return instances(composable.DDP) if composable and composable.DDP.__subclasses__() else []
