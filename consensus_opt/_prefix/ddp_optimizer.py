"""Local steps under ``consensus-opt run``, for a script with DistributedDataParallel.

A DDP averages over all ranks until a hidden optimizer steps its parameters. So the first step costs
one all-reduce, but a script whose updates we cannot take over never trains without any averaging.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakSet

from torch import Tensor, nn
from torch.optim import Optimizer

from consensus_opt._prefix.ddp import Placeholder, Wrappers
from consensus_opt._prefix.hidden_optimizer import HiddenOptimizer
from consensus_opt._prefix.job import PrefixedJob
from consensus_opt._prefix.models import find_model
from consensus_opt.backends import ddp
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.rounds.engine import Engine
from consensus_opt.transports import HierarchicalTransport, Transport


def adopt(job: PrefixedJob, wrappers: Wrappers, optimizer: Optimizer) -> HiddenOptimizer | None:
    """Return a hidden optimizer if DDP holds some of these parameters; then it is collective."""
    found = wrappers.holding(Engine(optimizer).parameters())
    if not found:
        return None
    if hasattr(optimizer, "consolidate_state_dict"):
        for each in found:
            each.rule_out_local_steps(
                f"with {type(optimizer).__name__}, which shards its state over all ranks"
            )
    obstacles = [each.obstacle for each in found if each.obstacle]
    if obstacles:
        job.step_aside(obstacles[0])
        return None
    return _OptimizerOfDDP(job, wrappers, optimizer, found)


def _modules(found: list[Placeholder]) -> list[nn.Module]:
    """Return what these DDPs wrap. An optimizer must not keep a replaced DDP itself alive."""
    modules = dict.fromkeys(each.ddp().module for each in found)
    # replicate() gives its DDP only a list of parameters.
    return [find_model(each) if isinstance(each, nn.ParameterList) else each for each in modules]


class _Engine(Engine):
    """Leaves the parameters outside of DDP rank-local, as they are without the prefix."""

    def __init__(self, optimizer: Optimizer, wrappers: Wrappers) -> None:
        super().__init__(optimizer)
        self._wrappers = wrappers

    def is_private(self, tensor: Tensor) -> bool:
        is_trained = tensor.requires_grad or isinstance(tensor, nn.Parameter)
        return super().is_private(tensor) or (
            is_trained and tensor not in self._wrappers.parameters
        )


class _OptimizerOfDDP(HiddenOptimizer):
    """Limits each DDP around its parameters to one worker, also those that are built later."""

    def __init__(
        self, job: PrefixedJob, wrappers: Wrappers, optimizer: Optimizer, found: list[Placeholder]
    ) -> None:
        replica_size = job.agree_on_replica_size(any(each.have_met for each in found))
        timeout = ddp.job_timeout(nn.ModuleList(each.ddp() for each in found))
        workers: Any = ddp.between_workers(None, replica_size, timeout)
        transport: Transport = (
            HierarchicalTransport(*workers.levels()) if workers else TorchTransport(None, timeout)
        )
        modules = _modules(found)
        model = modules[0] if len(modules) == 1 else nn.ModuleList(modules)
        engine = _Engine(optimizer, wrappers)
        super().__init__(job, optimizer, model=model, transport=transport, engine=engine)
        self._wrappers = wrappers
        self._group = workers.group if workers else None
        self._known: WeakSet[Placeholder] = WeakSet()
        self._limit(found)
        self.register_step_pre_hook(self._before_step)

    def _limit(self, found: list[Placeholder]) -> None:
        self._constructions = self._wrappers.constructions
        for each in found:
            self._known.add(each)
            if not each.obstacle:
                each.limit_to(self._group)

    def _before_step(self, *_: Any) -> None:
        if self._constructions != self._wrappers.constructions:
            found = self._wrappers.holding(self.workers.engine.parameters())
            rebuilt = [each for each in found if each not in self._known]
            self._limit(rebuilt)
            if rebuilt:  # its constructor has given all workers the weights of rank 0
                self.models.extend(each for each in _modules(rebuilt) if each not in self.models)
                self._keeper.context.inventory.keep_local([])  # it may hold more parameters now
                self.reset_memory()
                self._keeper.expect_averaged_gradients()
        self._wrappers.report_traffic(self._keeper.monitor.log)
