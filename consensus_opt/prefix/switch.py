"""How ``ConsensusTrainer``, our ``Accelerator`` and ``ConsensusStrategy`` switch the prefix on.

These classes use the patches of ``consensus-opt run`` without the command. Under DDP and DeepSpeed
each instance has a job of its own, so that whatever else the process trains stays as it is. That
job adopts its optimizers before their first step, because the script may call their methods.
"""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from numbers import Integral
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from consensus_opt.backends.replica_size import ranks_per_worker
from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import as_call
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import patched
from consensus_opt.prefix import patches
from consensus_opt.prefix.ddp import holding
from consensus_opt.prefix.ddp.optimizer import OptimizerOfDDP
from consensus_opt.prefix.hidden_optimizer import STEPS, HiddenOptimizer, patch_for_local_steps
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.models import find_model
from consensus_opt.prefix.options import Options
from consensus_opt.prefix.streaming import in_place_of_streaming
from consensus_opt.worker.broadcast import Broadcast
from consensus_opt.worker.engine import Engine
lazy from consensus_opt.prefix.deepspeed import engines

if TYPE_CHECKING:
    from torch.optim import Optimizer

_OF_COMMAND = {"replica_size", "total_steps"}


def switch_on_for_fsdp(method: Method, consensus: Mapping[str, Any]) -> None:
    """Patch this process as ``consensus-opt run`` would with these options."""
    if others := sorted(consensus.keys() - _OF_COMMAND):
        raise ValueError(
            f'consensus has {others}, and under FSDP2 takes only "replica_size" and "total_steps"; '
            "leave the others out"
        )
    patches.switch_on(_options(method, consensus, may_change=False))


def _options(method: Method, consensus: Mapping[str, Any], may_change: bool) -> Options:
    size, steps = consensus.get("replica_size"), consensus.get("total_steps")
    ranks = dist.get_world_size() if dist.is_initialized() else 1
    if ranks == 1 and isinstance(size, Integral) and int(size) > 1:
        size = None  # a script for a cluster is tried on one rank
    if size is not None:
        size = ranks_per_worker(size, ranks, 'consensus={"replica_size": {}}')
    text = f"replica-size={size},method={as_call(method)},total-steps={steps}"
    options = Options(text, in_place_of_streaming(method), size, steps, None, may_change=may_change)
    return options if options.method is method else replace(options, streaming=method)


class JobOfClass(PrefixedJob):
    """The job of one ``ConsensusTrainer``, ``Accelerator`` or ``ConsensusStrategy``.

    Create it before the framework creates its DDP or its DeepSpeed engine.

    Args:
        method: None if the script wraps its optimizers itself, or DeepSpeed's engine has them.
        consensus: Further arguments of ConsensusOptimizer.
    """

    def __init__(self, method: Method | None, consensus: Mapping[str, Any]) -> None:
        self._of_process = process = patches.job_of_process()
        options = _options(method or process.options.method, consensus, may_change=True)
        self._method = method and options.method
        super().__init__(options, process)
        self.is_on = True
        further = {name: value for name, value in consensus.items() if name != "replica_size"}
        self._arguments: dict[str, Any] = {"broadcast": Broadcast.DEFAULT} | further
        self._wrappers = patches.patch_ddp(process)
        patch_for_local_steps(process)

    def making_ddp(self) -> AbstractContextManager[None]:
        """Return a block in which DDP's constructor obeys ``"broadcast": False``."""
        skip = {} if self._arguments["broadcast"] else {"_broadcast_coalesced": lambda *_: None}
        return patched(dist, **skip)

    def adopt(self, optimizer: Any) -> ConsensusOptimizer:
        """Return the ConsensusOptimizer that takes an optimizer's steps; collective at first."""
        STEPS.assign(optimizer, self._adopt)
        adopted: ConsensusOptimizer = STEPS.hidden_of(optimizer)
        return adopted

    def _adopt(self, optimizer: Any) -> ConsensusOptimizer:
        self._of_process.yield_to_script()
        is_wrapped = isinstance(optimizer, ConsensusOptimizer)
        size = self.options.replica_size
        if (size or 1) > 1 and (is_wrapped or self._arguments.get("transport") is not None):
            raise ValueError(
                "replica_size decides which ranks are workers, and so does a transport= or a "
                "ConsensusOptimizer that you made; pass the plain optimizer, and no transport"
            )
        Connection.is_in_use = False  # the prefix need not yield to an optimizer that it follows
        if is_wrapped:
            self.training.own_lengths[optimizer] = optimizer.total_steps
            self.follow(optimizer)
        return optimizer if is_wrapped else self._hide(optimizer, size)

    def adopt_engine(self, engine: Any) -> None:
        """Follow an engine of DeepSpeed that has got its method from a block; collective."""
        engines.follow_block(self._of_process, self, engine)

    def _hide(self, optimizer: Optimizer, size: int | None) -> HiddenOptimizer:
        """Create the hidden optimizer, with workers of ``size`` ranks; collective."""
        method: Any = self._method
        parameters = Engine(optimizer).parameters()
        found = holding(parameters)
        if not found:  # there is one rank, or the script prepares its model later
            options = {"model": find_model(parameters), "replica_size": size} | self._arguments
            return HiddenOptimizer(self, optimizer, method, **options)
        if obstacles := [hook.obstacle for hook in found if hook.obstacle]:
            raise ValueError(
                f"the method decides what is sent, and cannot do so {obstacles[0]}. If that hook "
                "takes a sum, multiply the loss by the number of ranks instead"
            )
        return OptimizerOfDDP(self, self._wrappers, optimizer, found, size, **self._arguments)

    def begin_loop(self, done: int, total: float) -> None:
        """Set ``total_steps`` at once, because a callback may change to a method that needs it."""
        super().begin_loop(done, total)
        for optimizer in list(self.supervisors):
            if (last_step := self.training.last_step(optimizer)) is not None:
                optimizer.total_steps = last_step
