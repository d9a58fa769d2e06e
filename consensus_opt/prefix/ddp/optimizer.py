"""Local steps under ``consensus-opt run``, for a script with DistributedDataParallel.

A DDP averages over all ranks until a hidden optimizer steps its parameters. So the first step costs
one all-reduce, but a script whose updates we cannot take over never trains without any averaging.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from consensus_opt.backends import ddp
from consensus_opt.backends.ddp_buffers import broadcast_when_needed
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.route import Route
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.errors import seconds
from consensus_opt.gradient_sync.ddp import BucketHook
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.prefix.ddp import PrefixedHook, Wrappers, holding
from consensus_opt.prefix.hidden_optimizer import HiddenOptimizer
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.local_steps.obstacles import JOINS, SHARES_PARAMETERS
from consensus_opt.prefix.models import find_model
from consensus_opt.transports import HierarchicalTransport, Transport
from consensus_opt.worker.engine import Engine

if TYPE_CHECKING:
    import torch.distributed as dist


def adopt(job: PrefixedJob, wrappers: Wrappers, optimizer: Optimizer) -> HiddenOptimizer | None:
    """Return a hidden optimizer if a DDP holds some of the optimizer's parameters, or else None.

    The call is collective if there is such a DDP. The result is also None if the job steps aside or
    falls back.
    """
    found = holding(Engine(optimizer).parameters())
    if not found:
        return None
    obstacles = [hook.obstacle for hook in found if hook.obstacle]
    if obstacles:
        job.step_aside(obstacles[0])
        return None
    # If a DDP is routed already, an earlier optimizer has left the workers apart. Then a hidden
    # optimizer is needed in any case, to unite them.
    if not any(hook.is_routed for hook in found):
        if hasattr(optimizer, "consolidate_state_dict"):
            job.fall_back(f"{type(optimizer).__name__} shards its state over all ranks")
        if any(hook.is_in_join for hook in found):
            job.fall_back(JOINS)
        if job.options.has_local_steps and not _holds_same_parameters(job, optimizer, found):
            job.fall_back(SHARES_PARAMETERS)
        if not job.options.has_local_steps:
            return None
    replica_size = job.agree_on_replica_size(any(hook.have_met for hook in found))
    return OptimizerOfDDP(job, wrappers, optimizer, found, replica_size)


def _holds_same_parameters(
    job: PrefixedJob, optimizer: Optimizer, found: list[PrefixedHook]
) -> bool:
    """Tell whether all ranks' optimizers hold the same parameters of these DDPs; collective."""
    job.agree_on_replica_size(any(hook.have_met for hook in found))  # it names a missing rank
    held = set(map(id, Engine(optimizer).parameters()))
    parameters = (p for hook in found for p in hook.ddp()._module_parameters if p.requires_grad)
    return job.is_same_on_all_ranks("".join(str(int(id(p) in held)) for p in parameters))


def _modules(found: list[PrefixedHook]) -> list[nn.Module]:
    """Return the modules that these hooks' DDPs wrap.

    An optimizer must not hold a DDP itself, which would stay alive after the script has replaced
    it.
    """
    modules = dict.fromkeys(hook.ddp().module for hook in found)
    # replicate() gives its DDP only a list of parameters.
    return [
        find_model(module) if isinstance(module, nn.ParameterList) else module for module in modules
    ]


class _Route(Route):
    """Tells the hooks of the DDPs around an optimizer's parameters which ranks to average over."""

    averages_whole_model = True

    def __init__(
        self, engine: Engine, transport: Transport, group: dist.ProcessGroup | None
    ) -> None:
        super().__init__(transport)
        self.hooks: WeakKeyDictionary[PrefixedHook, None] = WeakKeyDictionary()  # in their order
        self._engine = engine
        self._group = group
        self._exchange: Exchange | None = None
        self._has_taken_local_steps = False

    def add(self, found: list[PrefixedHook]) -> None:
        """Add these hooks to the route, and apply the route's present setting to them."""
        for hook in found:
            self.hooks[hook] = None
            self._set(hook)

    def within_worker(self) -> None:
        self._exchange = None
        self.add(list(self.hooks))

    def across_workers(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self.add(list(self.hooks))

    def _set(self, hook: PrefixedHook) -> None:
        parameters = set(map(id, self._engine.parameters()))
        hook.release(parameters)
        if hook.obstacle:
            return
        hook.is_adopted = True
        if self._exchange is not None:
            buckets = BucketHook(hook.ddp(), self._exchange, list(self.hooks).index(hook))
            hook.across_workers(parameters, buckets.average, self._exchange.ranks)
        elif hook.worker_ranks is None:
            hook.within_worker(self._group)

    def settle(self) -> None:
        for hook in filter(lambda each: each.ddp() and not each.obstacle, self.hooks):
            hook.connect_worker()

    def broadcasts_buffers(self) -> bool:
        settings = (hook.scripts_settings for hook in self.hooks)
        return any(setting.get("broadcast_buffers") for setting in settings)

    def share_buffers(self, are_in_step: bool) -> None:
        """Keep DDP's broadcast of buffers under local steps, where the ranks step together.

        DDP broadcasts buffers only after a pass that has averaged gradients, so this asks for the
        broadcast after each step.
        """
        for hook in self.hooks:
            if hook.is_routed and (model := hook.ddp()) is not None:
                model.broadcast_buffers = are_in_step and hook.scripts_settings["broadcast_buffers"]
                model.require_forward_param_sync = True
                broadcast_when_needed(model)

    def obstacle(self) -> str:
        return JOINS if any(hook.is_in_join for hook in self.hooks) else ""

    def after_step(self, spare_steps: Callable[[], int]) -> None:
        self._has_taken_local_steps = True

    def end_first_step(self) -> bool:
        """Tell whether the first step after ``across_workers`` had averaged gradients.

        Before any local step, DDP itself has averaged the gradients that our setting came too late
        for.
        """
        have_run = [hook.end_first_step() for hook in self.hooks if not hook.obstacle]
        return any(have_run) or not (have_run and self._has_taken_local_steps)


class _Engine(Engine):
    """Leaves the parameters outside of DDP rank-local, as they are without the prefix."""

    def __init__(
        self, optimizer: Optimizer, wrappers: Wrappers, group: dist.ProcessGroup | None
    ) -> None:
        super().__init__(optimizer)
        self._wrappers = wrappers
        self._group = group

    def route(self, transport: Transport) -> Route:
        return _Route(self, transport, self._group)

    def spell(self, name: str, value: object) -> str:
        is_of_job = name in ("replica_size", "total_steps")  # the others are a method's arguments
        return f'consensus={{"{name}": {value}}}' if is_of_job else super().spell(name, value)

    def is_private(self, tensor: Tensor) -> bool:
        is_trained = tensor.requires_grad or isinstance(tensor, nn.Parameter)
        return super().is_private(tensor) or (
            is_trained and tensor not in self._wrappers.parameters
        )


class OptimizerOfDDP(HiddenOptimizer):
    """The hidden optimizer for parameters that one or more DDPs hold.

    It decides over which ranks these DDPs average, also for DDPs that the script builds later.

    The ``options`` are further arguments of ConsensusOptimizer.
    """

    def __init__(
        self,
        job: PrefixedJob,
        wrappers: Wrappers,
        optimizer: Optimizer,
        found: list[PrefixedHook],
        replica_size: ReplicaSize,
        timeout: float | None = None,
        **options: Any,
    ) -> None:
        timeout = seconds(timeout or ddp.job_timeout(nn.ModuleList(hook.ddp() for hook in found)))
        workers: Any = ddp.between_workers(replica_size, timeout)
        transport: Transport = (
            HierarchicalTransport(*workers.levels()) if workers else TorchTransport(None, timeout)
        )
        modules = _modules(found)
        model = modules[0] if len(modules) == 1 else nn.ModuleList(modules)
        engine = _Engine(optimizer, wrappers, workers.group if workers else None)
        options = {"model": model, "transport": transport, "engine": engine} | options
        super().__init__(job, optimizer, job.given_method, **options)
        self._wrappers = wrappers
        self._constructions = wrappers.constructions
        self._route = cast(_Route, self.workers.own.route)
        self._route.add(found)
        self.register_step_pre_hook(self._before_step)
        self.register_step_post_hook(self._after_step)

    def _before_step(self, *_: object) -> None:
        workers = self.workers
        if self._constructions != self._wrappers.constructions:
            self._constructions = self._wrappers.constructions
            found = holding(workers.engine.parameters())
            rebuilt = [hook for hook in found if hook not in self._route.hooks]
            self._route.add(rebuilt)
            if rebuilt:
                self.models.extend(
                    module for module in _modules(rebuilt) if module not in self.models
                )
                workers.context.inventory.keep_local([])  # it may hold more parameters now
                workers.expect_averaged_gradients()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_step(self, *_: object) -> None:
        context = self.workers.context
        goes_by_time = context.timer.given is not None
        self._route.share_buffers(are_in_step=context.join is None and not goes_by_time)
