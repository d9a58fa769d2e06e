"""Who races: DDP, what torch offers against a slow network, and the recommended recipe."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import cache

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common.tasks import Task, loss
from consensus_opt import ConsensusOptimizer, streaming

DDP, FP16, POWER_SGD = "DDP", "DDP, fp16 hook", "DDP, PowerSGD hook"
ACCUMULATION, LOCAL_SGD, OURS = "DDP, accumulation", "torch's local SGD", "streaming()"
CONTENDERS = (DDP, FP16, POWER_SGD, ACCUMULATION, LOCAL_SGD, OURS)
ALONE = "no network"
PERIOD = 4
POWER_SGD_RANK = 4
BUCKETS = 12
"""DDP's 25 MB are a twelfth of distilgpt2. Small models get the same share, so DDP overlaps."""


class Training:
    """One rank's training of a task by a contender; constructing it is a collective call."""

    def __init__(
        self, name: str, task: Task, seed: int, replica_size: int = 1, buckets: int = BUCKETS
    ) -> None:
        torch.manual_seed(seed)
        self.name, self.task, self.model = name, task, task.model()
        torch.manual_seed(1000 * seed + dist.get_rank())  # for dropout
        rank, size = dist.get_rank(), dist.get_world_size()
        self.batches = [(x[rank], y[rank]) for x, y in task.batches(seed, size)]
        self.network = _wrap(name, self.model, replica_size, buckets)
        self.optimizer = task.optimizer(self.model.parameters())
        if name == OURS:
            self.optimizer = ConsensusOptimizer(
                self.optimizer,
                streaming(),
                model=self.network,
                replica_size=replica_size,
            )
        self.schedule = task.schedule(self.optimizer)
        if name == LOCAL_SGD:
            self.optimizer.register_step_post_hook(_averager())

    def steps(self) -> Iterator[int]:
        """Train, and yield the number of batches after each one."""
        accumulate = PERIOD if self.name == ACCUMULATION else 1
        for step, (x, y) in enumerate(self.batches, start=1):
            with self.network.no_sync() if step % accumulate else nullcontext():
                (loss(self.network(x), y) / accumulate).backward()
            if step % accumulate == 0:
                self.optimizer.step()
                self.optimizer.zero_grad()
                for _ in range(accumulate):
                    self.schedule.step()
            yield step

    def finish(self) -> nn.Module:
        """Return the mean model, with the mean of BatchNorm's statistics."""
        if self.name == OURS:
            self.optimizer.synchronize()
        elif statistics := [each for each in self.model.buffers() if each.is_floating_point()]:
            average_parameters(iter(statistics), dist.group.WORLD)
        return self.model


def size_in_bytes(model: nn.Module) -> int:
    """Return what each of two machines sends in an all-reduce of the gradients."""
    return sum(parameter.nbytes for parameter in model.parameters())


def _wrap(name: str, model: nn.Module, replica_size: int, buckets: int) -> nn.Module:
    local = name in (ALONE, LOCAL_SGD, OURS)
    if local and replica_size == 1:
        return model
    # PowerSGD starts all-reduces from callbacks, in no fixed order if there are several buckets.
    buckets = 1 if name == POWER_SGD else buckets
    network = DistributedDataParallel(
        model,
        process_group=_machine(replica_size) if local and name != OURS else None,
        bucket_cap_mb=size_in_bytes(model) / 2**20 / buckets,
        gradient_as_bucket_view=True,
        init_sync=False,
    )
    network.broadcast_buffers = False  # nobody else sends BatchNorm's statistics in each step
    if name == FP16:
        network.register_comm_hook(None, fp16_compress_hook)
    if name == POWER_SGD:
        state = PowerSGDState(
            None,
            POWER_SGD_RANK,
            2,
            orthogonalization_epsilon=1e-8,
            batch_tensors_with_same_shape=True,
        )
        network.register_comm_hook(state, powerSGD_hook)
    return network


def _averager() -> Callable[..., None]:
    """Return a hook that does what `PostLocalSGDOptimizer` does, after steps 4, 8, 12 and so on."""
    averager = PeriodicModelAverager(PERIOD, warmup_steps=PERIOD - 1)
    return lambda optimizer, *_: averager.average_parameters(optimizer.param_groups)


@cache
def _machine(replica_size: int) -> dist.ProcessGroup:
    return dist.new_subgroups(replica_size)[0]
