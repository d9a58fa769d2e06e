"""The gradient route under FSDP2, which itself averages gradients inside a replica.

The route decides whether gradients are also averaged across workers. If so, each rank averages its
shard with the ranks that hold the same shard in the other replicas. FSDP runs a parameter's
post-accumulate-grad hooks when it has reduced its gradient. Buckets start there, and not in
``set_all_reduce_hook``: FSDP reads the buffer as soon as that hook returns, so over gloo nothing
would overlap.
"""

from collections.abc import Iterable, Iterator
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

from consensus_opt.backends.claims import Claims
from consensus_opt.backends.route import Route
from consensus_opt.gradient_sync.buckets import HookedAverager
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.storage import Storage
from consensus_opt.transports import Transport
from consensus_opt.transports.tensors import distinct
from consensus_opt.worker.engine import Engine


class _OfModel:
    """What the routes of all optimizers of one model share.

    As under DDP, a single exchange averages all gradients of a model, however many optimizers it
    has.
    """

    def __init__(self) -> None:
        self.claims = Claims[tuple[Exchange, Transport]]()
        self.newest: tuple[Exchange, Transport] | None = None
        self.averager: ShardAverager | None = None


_MODELS: WeakKeyDictionary[nn.Module, _OfModel] = WeakKeyDictionary()


class FSDPRoute(Route):
    """Adds a ``ShardAverager`` to a sharded model, and removes it."""

    averages_whole_model = True

    def __init__(self, engine: Engine, model: nn.Module, transport: Transport) -> None:
        super().__init__(transport)
        self._engine = engine
        self._model = model
        self._of_model = _MODELS.setdefault(model, _OfModel())
        self._claimed: set[int] = set()

    def within_worker(self) -> None:
        if not self._claimed:  # with this new optimizer, the script goes on with another method
            self._of_model.claims = Claims()
        self._claim(None)

    def across_workers(self, exchange: Exchange) -> None:
        self._claim((exchange, self.transport))

    def _claim(self, value: tuple[Exchange, Transport] | None) -> None:
        of_model = self._of_model
        self._claimed |= set(map(id, self._engine.parameters()))
        newest = of_model.claims.update(self._claimed, value)
        if newest == of_model.newest:
            return
        if of_model.averager is not None:
            of_model.averager.remove()
            of_model.averager = None
        if newest is not None:
            of_model.averager = ShardAverager(self._model, self._sharded(), *newest)
        of_model.newest = newest

    def _sharded(self) -> list[Any]:
        self._engine.refresh()  # the modules may hold all-gathered parameters
        parameters = distinct([*self._model.parameters(), *self._engine.parameters()])
        return [parameter for parameter in parameters if isinstance(parameter, DTensor)]

    def check_across_workers(self) -> None:
        _check_devices(self._sharded())

    def before_update(self) -> None:
        if self._of_model.averager is not None:
            self._of_model.averager.before_update()

    def end_first_step(self) -> bool:
        return self._of_model.averager is None or self._of_model.averager.has_run


class ShardAverager(HookedAverager):
    """Averages the gradients of sharded parameters over the replicas, until it is removed."""

    def __init__(
        self, model: nn.Module, parameters: list[Any], exchange: Exchange, transport: Transport
    ) -> None:
        self._groups = WeakSet(parameter_groups(model))  # they refer to the model
        _check_devices(parameters)
        super().__init__(parameters, exchange, transport)
        exchange.storage = ShardStorage(self._groups)
        self.replicas = transport.size
        for group in self._groups:
            self._undo.callback(Rescale(group, self).remove)

    def _make_plan(self) -> None:
        super()._make_plan()
        for group in self._groups:
            is_rescaled = isinstance(group._all_reduce_hook, Rescale)
            factor = group.gradient_divide_factor
            if factor is not None and not is_rescaled:
                raise ValueError(
                    f"FSDP's gradient divide factor is {factor}, and the method applies "
                    "it in FSDP's all-reduce hook, which has been replaced; call "
                    "set_all_reduce_hook() before fsdp.consensus()"
                )

    def _arrive(self, parameter: Tensor) -> None:
        """Handle a new gradient, unless ``set_requires_all_reduce(False)`` is in force.

        As under HSDP, that setting keeps a backward pass inside its replica.
        """
        if not self._groups or any(group.all_reduce_grads for group in self._groups):
            super()._arrive(parameter)

    def _may_still_change(self, parameter: Any) -> bool:
        return len(parameter._post_accumulate_grad_hooks) > 1  # the script's hooks may follow ours


class ShardStorage(Storage):
    """The weights of a model under FSDP2, for code that changes them between passes.

    A rank writes to its own shards, which FSDP then gathers.
    """

    def __init__(self, groups: Iterable[Any]) -> None:
        self._groups = groups

    def after_write(self) -> None:
        for context in {group.comm_ctx for group in self._groups}:
            if hasattr(context, "all_gather_copy_in_stream"):  # the first forward pass makes it
                current = context.device_handle.current_stream()
                context.all_gather_copy_in_stream.wait_stream(current)

    def release(self) -> None:
        for group in self._groups:
            group._to_sharded()


class Rescale:
    """An all-reduce hook that turns the mean over the replicas into a sum, if that is needed.

    It is needed if the script has set a divide factor: HSDP divides the sum over all ranks by that
    factor, in place of the number of ranks. Only this hook sees a pass's gradient before FSDP adds
    it to gradients that have been averaged already.

    The constructor sets the new object as the group's hook. It multiplies by ``owner.replicas`` for
    as long as ``owner`` lives.
    """

    def __init__(self, group: Any, owner: Any) -> None:
        # This is the script's hook, or the Rescale of an earlier optimizer.
        self._earlier = group._all_reduce_hook
        self._scripts_hook: Any = getattr(self._earlier, "_scripts_hook", self._earlier)
        self._group: Any = ref(group)
        self._owner = ref(owner)
        group._all_reduce_hook = self

    def remove(self) -> None:
        """Put the earlier hook back, unless the script has set another since."""
        group = self._group()
        if group is not None and group._all_reduce_hook is self:
            group._all_reduce_hook = self._earlier

    def __call__(self, reduced: Tensor) -> None:
        if reduced.is_cuda:  # with a hook, FSDP moves on to another stream, and may free it there
            reduced.record_stream(torch.cuda.current_stream(reduced.device))
        owner = self._owner()
        if owner is not None and self._group().gradient_divide_factor is not None:
            reduced.mul_(owner.replicas)
        if self._scripts_hook is not None:
            self._scripts_hook(reduced)


def parameter_groups(model: nn.Module) -> Iterator[Any]:
    """Yield FSDP's groups of parameters."""
    sharded = (module for module in model.modules() if isinstance(module, FSDPModule))
    states: dict[Any, None] = dict.fromkeys(module._get_fsdp_state() for module in sharded)
    for state in states:  # modules that were sharded in one call share their state
        yield from state._fsdp_param_groups


def _check_devices(parameters: list[Any]) -> None:
    for parameter in parameters:
        device = parameter.to_local().device.type
        wanted = parameter.device_mesh.device_type
        if parameter.is_floating_point() and device != wanted:
            raise ValueError(
                f"a parameter is on {device}, and the method needs it on the mesh's "
                f"device, {wanted}; leave offload_policy= out, or write controlled_streaming()"
            )
