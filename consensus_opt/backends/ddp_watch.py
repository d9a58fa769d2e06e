"""Finds the DistributedDataParallel of an optimizer's parameters, if ``model=`` does not have it.

Most scripts make the optimizer before DDP, and some pass ``ddp.module`` or no model. A parameter
does not know its DDP, so there are two ways to it. The garbage collector lists those that exist.
Until the first step, torch's hook for the registration of submodules announces new ones. A global
forward hook would find both, but ``torch.compile`` warns of such a hook, and traces it.

Such a DDP is limited in its first forward pass, so the script has time to configure it.

Under ``quantized_gradients()`` the search never ends, because scripts make a new DDP to unfreeze
layers. Such a DDP is hooked in the step that follows its first forward pass.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, finalize, ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends import ddp, process_groups
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.patching import WeakHook, instances
from consensus_opt.transports.transport import Transport

_CLAIMED: WeakKeyDictionary[DDP, set[int]] = WeakKeyDictionary()
"""For each DDP, the ``id`` of the parameters that wrapped optimizers or their models hold."""


class _Registrations:
    """Shares one global hook: a finalizer that removed one of several could break torch's loop."""

    def __init__(self) -> None:
        self._listeners: list[WeakHook] = []

    @contextmanager
    def reported_to(self, listener: WeakHook) -> Iterator[None]:
        """Tell a listener of each DDP that is made, with the module that it wraps."""
        if not self._listeners:
            self._hook = register_module_module_registration_hook(self._report)
        self._listeners.append(listener)
        yield
        self._listeners.remove(listener)
        if not self._listeners:
            self._hook.remove()

    def _report(self, module: nn.Module, name: str, child: nn.Module | None) -> None:
        if isinstance(module, DDP) and child is not None:
            for listener in list(self._listeners):
                listener(module, child)


_REGISTRATIONS = _Registrations()


class DDPWatch:
    """Limits each DDP around an optimizer's parameters to the ranks of one worker.

    Args:
        group: The ranks of this worker; None if it is one rank.
        parameters: Returns the optimizer's parameters.
        models: The optimizer's models.
        on_found: If given, it is called with each DDP and its number, and no DDP is limited.

    Attributes:
        on_construction: Until the first step, it is called inside the constructor of each DDP, with
            that DDP's number of ranks and the parameters that it does not ignore.
    """

    on_construction: Callable[[int, list[Tensor]], None] | None = None

    def __init__(
        self,
        group: dist.ProcessGroup | None,
        parameters: Callable[[], list[Tensor]],
        models: list[nn.Module],
        on_found: Callable[[DDP, int], None] | None = None,
    ) -> None:
        self._on_found = on_found
        self._group = group
        self._parameters = parameters
        self._models = models
        given = [each for model in models[:1] for each in ddp.find(model)]
        self.found = WeakSet(given)
        self._numbers: dict[tuple[int, ...], int] = {}  # of each DDP, by its parameters' ids
        self._rebuilt: list[ref[nn.Module]] = []
        if on_found is not None:
            for each in given:
                on_found(each, self._number(each))
        self._pending: WeakKeyDictionary[nn.Module, Any] = WeakKeyDictionary()  # with their hooks
        self._has_stepped = self._has_warned = False
        self._hooks = ExitStack()
        finalize(self, self._hooks.close)
        self._warn_of_parameters_outside()
        if not _ids(parameters()) <= _ids(p for each in self.found for p in each.parameters()):
            self._hooks.enter_context(_REGISTRATIONS.reported_to(WeakHook(self._on_registration)))
            for module in (*filter(_is_usable, instances(DDP)), *_replicated()):
                self._expect(module, module, module.register_forward_pre_hook)

    def _held(self) -> list[Tensor]:
        """Return the parameters of the optimizer, followed by those of its first model."""
        held = list(self._parameters())
        if self._models:
            held += self._models[0].parameters()
        return held

    def _own(self) -> set[int]:
        return _ids(self._held())

    def parameters_outside(self) -> list[Tensor]:
        """Return the parameters of the optimizer and of its model that no DDP holds so far."""
        inside = {id(p) for each in (*self.found, *self._pending) for p in each.parameters()}
        return [p for p in self._held() if id(p) not in inside]

    def _number(self, found: DDP) -> int:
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
        if module not in self._pending and _ids(inside.parameters()) & self._own():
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
        """Limit the DDPs in a model, unless a plain optimizer may rely on their averaging."""
        own = self._own()
        for each, owner in ddp.find(model).items():
            if each in self.found or not _ids(each.parameters()) & own:
                continue
            self.found.add(each)
            if self._on_found is not None:  # it goes on averaging, also for plain optimizers
                self._on_found(each, self._number(each))
                continue
            claimed = _CLAIMED[each] = _CLAIMED.get(each, set()) | own
            if _ids(each.parameters()) <= claimed:
                ddp.limit_to_worker(each, owner, self._group)

    def before_step(self) -> None:
        """End the search in the first step, and look whether DDP's ``join()`` has been entered."""
        if not self._has_stepped:
            self._end_search()
        while self._rebuilt:
            if (module := self._rebuilt.pop(0)()) is not None:
                self.add(module)
        for each in self.found:
            if each._join_config.enable and not self._has_warned and ddp.has_other_workers(each):
                self._has_warned = True
                each.require_backward_grad_sync = True  # so that a rank without data raises
                warnings.warn(ddp.JOIN_ADVICE, stacklevel=4)

    def after_step(self, spare_steps: Callable[[], int]) -> None:
        """Inside DDP's ``join()``, note how many steps may follow before the next round."""
        if self._has_warned:
            steps = spare_steps()
            for each in self.found:
                ddp.set_spare_steps(each, steps)

    def _end_search(self) -> None:
        for module in list(self._pending):  # the script has called forward() itself, or not yet
            self._on_forward(module)
        if self._on_found is not None and not self.found:
            raise ValueError(
                "no DistributedDataParallel holds the optimizer's parameters in its first step; "
                "under torch.distributed, quantized_gradients() sends the gradients from DDP's "
                "communication hook; write model=DDP(model)"
            )
        if self._group is not None and not self.found:
            raise ValueError(
                f"replica_size is {self._group.size()}, and no DistributedDataParallel holds the "
                "optimizer's parameters in its first step; under torch.distributed DDP averages "
                "the gradients of a worker; write model=DDP(model)"
            )
        if self._models and not ddp.find(self._models[0]):
            self._warn_of_parameters_outside()
        self._hooks.close()
        self._has_stepped = True
        if self._on_found is not None:
            self._hooks.enter_context(_REGISTRATIONS.reported_to(WeakHook(self._on_registration)))

    def _warn_of_parameters_outside(self) -> None:
        relies_on_ddp = self._group is not None or self._on_found is not None
        if relies_on_ddp and self._models and self.found:
            ddp.warn_of_parameters_outside(self._models[0], list(self.found))


def watch(
    transport: Transport,
    is_default: bool,
    parameters: Callable[[], list[Tensor]],
    models: list[nn.Module],
) -> DDPWatch | None:
    """Return a watch if ``find_transport`` has made the transport over torch.distributed."""
    if isinstance(transport, ddp.WorkersOfDDP):
        return DDPWatch(transport.group, parameters, models)
    is_torch = isinstance(transport, TorchTransport) and dist.is_initialized()
    if is_default and is_torch and transport.size == dist.get_world_size() > 1:
        return DDPWatch(None, parameters, models)
    return None


def _ids(parameters: Iterable[Tensor]) -> set[int]:
    return {id(p) for p in parameters if p.requires_grad}


def _is_usable(each: DDP) -> bool:
    """Tell whether a DDP is complete, is not part of ``replicate()``, and has a live group."""
    is_own = hasattr(each, "reducer") and not isinstance(each.module, nn.ParameterList)
    return is_own and process_groups.is_open(each.process_group)


def _replicated() -> list[nn.Module]:
    """Return the modules to which ``replicate()`` has been applied."""
    composable = sys.modules.get("torch.distributed._composable.replicate")
    return instances(composable.DDP) if composable and composable.DDP.__subclasses__() else []
