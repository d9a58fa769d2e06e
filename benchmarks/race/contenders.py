"""Who races: DDP, four ways around a slow network, and the recommended recipe."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common.tasks import Task, loss
from benchmarks.race import diloco, levels
from benchmarks.race.sparse_loco import SparseLoCo
from consensus_opt import ConsensusOptimizer, RoundRecord, controlled_streaming

DDP, FP16, POWER_SGD = "DDP", "fp16 hook", "PowerSGD"
DILOCO, SPARSE_LOCO = "Streaming DiLoCo", "SparseLoCo"
OURS = "controlled_streaming()"
RIVALS = (DDP, FP16, POWER_SGD, DILOCO, SPARSE_LOCO)
CONTENDERS = (*RIVALS, OURS)
ALONE = "no network"
Options = Mapping[str, Any]
VARIANTS: dict[str, tuple[Options, ...]] = {name: ({},) for name in CONTENDERS} | {
    POWER_SGD: ({"rank": 4}, {"rank": 16}, {"rank": 1}),
    DILOCO: ({"period": 16}, {"period": 64}, {"period": 8}),
    SPARSE_LOCO: (
        {"period": 4, "sparsity": 32},
        {"period": 16, "sparsity": 32},
        {"period": 4, "sparsity": 8},
    ),
    OURS: ({}, {"tolerance": 0.5}, {"tolerance": 3}),
}
"""What trades bytes for loss. Each variant races; the first is the one that is tuned."""
OUTER: dict[str, Options] = {
    DILOCO: {"outer_lr": 0.7, "outer_momentum": 0.9},
    SPARSE_LOCO: {"outer_lr": 1.0},
}
"""The outer optimizers before tuning."""
BUCKETS = 12
"""DDP's 25 MB are a twelfth of distilgpt2. Small models get the same share, so DDP overlaps."""


class Training:
    """One rank's training of a task by a contender; constructing it is a collective call.

    `options` are a variant and the outer settings, or one of our `levels`.
    """

    def __init__(
        self,
        name: str,
        task: Task,
        seed: int,
        options: Options | None = None,
        buckets: int = BUCKETS,
        address: str = "127.0.0.1",
    ) -> None:
        options = {**OUTER.get(name, {}), **(options or {})}
        rank, size = dist.get_rank(), dist.get_world_size()
        torch.manual_seed(seed)
        self.model = self.network = task.model()
        torch.manual_seed(1000 * seed + rank)  # for dropout
        self.batches = ((x[rank], y[rank]) for x, y in task.batches(seed, size))
        self.optimizer = task.optimizer(self.model.parameters())
        self.records: list[RoundRecord] = []
        self._attached = ExitStack()
        if name in (DDP, FP16):
            self.network = _ddp(self.model, buckets)
        if name == FP16:
            self.network.register_comm_hook(None, fp16_compress_hook)
        if name == POWER_SGD:
            # It starts all-reduces from callbacks, in no fixed order if there are several buckets.
            self.network, self.power_sgd = _ddp(self.model, 1), _power_sgd(**options)
            self.network.register_comm_hook(self.power_sgd, powerSGD_hook)
        if name == DILOCO:
            attached = diloco.attached(self.model, self.optimizer, address, **options)
            self._attached.enter_context(attached)
        if name == SPARSE_LOCO:
            self.optimizer.register_step_post_hook(SparseLoCo(self.model.parameters(), **options))
        if name == OURS:
            method = (levels.pinned if "bits" in options else controlled_streaming)(**options)
            self.optimizer = ConsensusOptimizer(
                self.optimizer,
                method,
                model=self.model,
                broadcast=False,  # as for the others: the seed has made the ranks identical
                telemetry=self.records.append,
            )
        self.schedule = task.schedule(self.optimizer)

    def steps(self) -> Iterator[int]:
        """Train, and yield the number of steps after each one."""
        for step, (x, y) in enumerate(self.batches, start=1):
            loss(self.network(x), y).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.schedule.step()
            yield step

    def close(self) -> None:
        """End what the contender has started; a collective call."""
        self._attached.close()
        if isinstance(self.optimizer, ConsensusOptimizer):
            self.optimizer.mean_of(0.0)  # behind the rounds in flight

    def finish(self) -> nn.Module:
        """Close, and return the mean model with the mean of BatchNorm's statistics."""
        self.close()
        if isinstance(self.optimizer, ConsensusOptimizer):
            self.optimizer.synchronize()
            return self.model
        differing = [each for each in self.model.buffers() if each.is_floating_point()]
        if self.network is self.model:
            differing += self.model.parameters()
        if differing:
            average_parameters(iter(differing), dist.group.WORLD)
        return self.model


def size_in_bytes(model: nn.Module) -> int:
    """Return what each of two nodes sends in an all-reduce of the gradients."""
    return sum(parameter.nbytes for parameter in model.parameters())


def _ddp(model: nn.Module, buckets: int) -> DistributedDataParallel:
    network = DistributedDataParallel(
        model,
        bucket_cap_mb=size_in_bytes(model) / 2**20 / buckets,
        gradient_as_bucket_view=True,
        init_sync=False,
    )
    network.broadcast_buffers = False  # nobody else sends BatchNorm's statistics in each step
    return network


def _power_sgd(rank: int) -> PowerSGDState:
    return PowerSGDState(
        None, rank, 2, orthogonalization_epsilon=1e-8, batch_tensors_with_same_shape=True
    )
