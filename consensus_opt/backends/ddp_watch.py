"""Finds the DistributedDataParallel of an optimizer's parameters, if ``model=`` does not have it.

Most scripts make the optimizer before DDP, and some pass ``ddp.module`` or no model. A parameter
does not know its DDP, so two means are used to find it. The garbage collector lists the DDPs that
exist. Until the first step, torch's hook for the registration of submodules announces new DDPs. A
global forward hook would find both kinds, but ``torch.compile`` warns of such a hook, and traces
it.

A DDP that is found this way is reported in its first forward pass, so that the script has time to
configure it.

Under ``quantized_gradients()`` the search never ends, because scripts make a new DDP to unfreeze
layers. Such a DDP is reported in the step that follows its first forward pass.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from weakref import WeakKeyDictionary, finalize, ref

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.hooks import RemovableHandle

from consensus_opt.backends import ddp, process_groups
from consensus_opt.patching import WeakHook, instances

_LISTENERS: list[WeakHook] = []
_GLOBAL_HOOK = ExitStack()
"""Holds the one registration hook that all listeners share.

With a hook for each listener, a finalizer could remove one while torch is looping over them.
"""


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
        # The modules whose first forward pass is awaited, each with the handle of its hook.
        self._pending: WeakKeyDictionary[nn.Module, RemovableHandle] = WeakKeyDictionary()
        self._hooks = ExitStack()
        finalize(self, self._hooks.close)

    def search(self, on_found: Callable[[DDP, nn.Module | None], None], never_ends: bool) -> None:
        """Begin the search anew, and call ``on_found`` with each DDP and its owner.

        DDPs that are already known are reported again. The search ends with the first step, unless
        ``never_ends`` is set.
        """
        self._hooks.close()
        self._pending.clear()
        self._on_found = on_found
        self._never_ends = never_ends
        self._has_stepped = False
        self.on_construction = None
        for wrapper, owner in self._known().items():
            self._report(wrapper, owner)
        if not self._are_all_inside(self.found):
            self._hooks.enter_context(_reporting_to(WeakHook(self._on_registration)))
            for module in _all_wrappers():
                self._expect(module, module, module.register_forward_pre_hook)

    def given(self) -> dict[DDP, nn.Module | None]:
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

    def _known(self) -> dict[DDP, nn.Module | None]:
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
        """Return the number of a DDP, counting from 0 in the order of the first calls.

        A new DDP around the same parameters gets the same number, and so keeps the residuals.
        """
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

    def _expect(
        self, module: nn.Module, inside: nn.Module, register: Callable[..., RemovableHandle]
    ) -> None:
        """Watch for the next forward pass of ``module``, if ``inside`` has our parameters."""
        if module not in self._pending and trained_ids(inside.parameters()) & self._own():
            hook = register(WeakHook(self._on_forward), prepend=True)
            self._pending[module] = self._hooks.enter_context(hook)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _on_forward(self, module: nn.Module, *_: object) -> None:
        if not self._has_stepped:
            self._pending.pop(module).remove()
            self.add(module)
        elif torch.is_grad_enabled():  # only a step shows that this optimizer is still in use
            self._pending.pop(module).remove()
            self._rebuilt.append(ref(module))

    def add(self, model: nn.Module) -> None:
        """Report the new DDPs in a model that hold parameters of the optimizer."""
        own = self._own()
        for wrapper, owner in ddp.find(model).items():
            if wrapper not in self.found and trained_ids(wrapper.parameters()) & own:
                self._report(wrapper, owner)

    def _report(self, found: DDP, owner: nn.Module | None) -> None:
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


def _is_usable(wrapper: DDP) -> bool:
    """Tell whether a DDP is complete, is not part of ``replicate()``, and has a live group."""
    is_own = hasattr(wrapper, "reducer") and not isinstance(wrapper.module, nn.ParameterList)
    return is_own and process_groups.is_open(wrapper.process_group)


def _replicated() -> list[nn.Module]:
    composable = sys.modules.get("torch.distributed._composable.replicate")
    return instances(composable.DDP) if composable and composable.DDP.__subclasses__() else []
