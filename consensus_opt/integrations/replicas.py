"""How Accelerate, Trainer and Lightning wrap their optimizers, and what they do with all of them.

These frameworks construct DistributedDataParallel themselves. With ``replica_size`` they get the
process group of one worker for it. So no DDP traffic leaves the worker, not even with
``find_unused_parameters``, which is the default of Hugging Face's Trainer. With
``quantized_gradients()`` their DDP spans the job, and the optimizer gives it a communication hook.
A job that changes its method keeps its DDP, or its lack of one, because one route serves both.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from numbers import Integral
from typing import Any

import torch
import torch.distributed as dist

from consensus_opt.backends import process_groups
from consensus_opt.backends.replica_size import ranks_per_worker
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.errors import seconds
from consensus_opt.integrations.worker_checkpoints import begin_save, needing_mean
from consensus_opt.log import warn
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.rounds.engine import Engine
from consensus_opt.transports.hierarchical import HierarchicalTransport


class _FrameworkEngine(Engine):
    """Words the advice in warnings as an entry of ``consensus=``."""

    def spell(self, name: str, value: object) -> str:
        is_of_method = name == "period"
        return super().spell(name, value) if is_of_method else f'consensus={{"{name}": {value}}}'


class Replicas:
    """The ranks of a job, divided into workers as the user's ``consensus=`` says; collective.

    Attributes:
        group: The process group of this worker; None if each rank is a worker.
    """

    def __init__(self, options: Mapping[str, Any], method: Method | None = None) -> None:
        self.group: Any = None
        self._timeout = options.get("timeout")
        given = options.get("replica_size")
        world = dist.get_world_size() if dist.is_initialized() else 1
        self._ddp_spans_job = world > 1 and getattr(method, "keeps_workers_identical", False)
        if world == 1 and isinstance(given, Integral) and int(given) > 1:
            return  # a script for a cluster is tried on one rank
        size = ranks_per_worker(given, world, 'consensus={"replica_size": {}}')
        if size > 1:  # a short timeout= for rounds does not shorten DDP's
            timeout = process_groups.job_timeout()
            timeout = max(timeout, seconds(self._timeout or timeout))
            self.group, self._across = process_groups.of_replica(size, timeout)

    @property
    def needs_ddp(self) -> bool:
        """Whether any ranks average their gradients."""
        return self._ddp_spans_job or self.group is not None

    def ddp_options(self, given: Mapping[str, Any], has_hook: bool) -> dict[str, Any]:
        """Return the user's arguments of DistributedDataParallel, for the ranks that it spans."""
        if has_hook:
            warn(
                "DDP's communication hook is not used, because the method decides what is sent; "
                "leave it out, and if it took a sum, multiply the loss by the number of ranks",
                stacklevel=2,
            )
        return {**given} if self._ddp_spans_job else {**given, "process_group": self.group}

    def wrap(self, optimizer: Any, method: Any, options: Mapping[str, Any]) -> ConsensusOptimizer:
        """Wrap an optimizer in a ConsensusOptimizer over these workers; collective."""
        options = {"engine": _FrameworkEngine(optimizer), **options, "replica_size": None}
        is_wrapped = isinstance(optimizer, ConsensusOptimizer)
        if self.group is None:
            return optimizer if is_wrapped else ConsensusOptimizer(optimizer, method, **options)
        if is_wrapped or options.get("transport") is not None:
            raise ValueError(
                "replica_size decides which ranks are workers, and so does a transport= or a "
                "ConsensusOptimizer that you made; pass the plain optimizer, and no transport"
            )
        levels = (TorchTransport(group, self._timeout) for group in (self.group, self._across))
        options["transport"] = HierarchicalTransport(*levels)
        return ConsensusOptimizer(optimizer, method, **options)


def with_closure_run(optimizer: ConsensusOptimizer, kwargs: dict[str, Any]) -> dict[str, Any]:
    """Run a step's closure, and return keywords whose closure only repeats its loss.

    Only torch's own optimizers are known to call a closure exactly once, before the update.
    """
    inner = optimizer.inner
    is_from_torch = type(inner).__module__.startswith("torch.optim.")
    closure = kwargs.get("closure")
    if closure is None or not is_from_torch or isinstance(inner, torch.optim.LBFGS):
        return kwargs
    with torch.enable_grad():
        loss = closure()
    return kwargs | {"closure": lambda: loss}


@contextmanager
def averaged(optimizers: Sequence[ConsensusOptimizer], to_save: bool = False) -> Iterator[None]:
    """Enter ``averaged()`` of each optimizer; with ``to_save``, check first that all ranks save."""
    if to_save:  # where the mean is in place already, one rank alone may save it
        begin_save([each for each in optimizers if each.mean_model.in_place is None])
    with ExitStack() as stack:
        for optimizer in optimizers:
            stack.enter_context(optimizer.averaged())
        yield


@contextmanager
def no_sync(optimizers: Sequence[ConsensusOptimizer]) -> Iterator[None]:
    """Let backward passes only accumulate, in a job that averages gradients without DDP."""
    with ExitStack() as stack:
        for optimizer in optimizers:
            stack.enter_context(optimizer.workers.keeper.route.no_sync())
        yield


def end_training(optimizers: Sequence[ConsensusOptimizer]) -> None:
    """Give every worker the mean model, and print the summaries."""
    for optimizer in needing_mean(optimizers):
        optimizer.synchronize()
    for optimizer in optimizers:
        optimizer.log_summary()
