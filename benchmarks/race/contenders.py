"""DDP, its fp16 hook, and the two recommended methods, each as one rank trains with it."""

from __future__ import annotations

from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common.tasks import Task, loss
from consensus_opt import ConsensusOptimizer, RoundRecord, controlled_streaming, quantized_gradients

DDP, FP16 = "DDP", "fp16 hook"
QUANTIZED, STREAMING = "quantized_gradients()", "controlled_streaming()"
METHODS = {QUANTIZED: quantized_gradients, STREAMING: controlled_streaming}
CONTENDERS = (DDP, FP16, *METHODS)
ALONE = "no network"
PACED = "controlled_streaming(), with passes that sleep"
BUCKETS = 12
"""DDP's 25 MB are a twelfth of distilgpt2. Small models get the same share, so DDP overlaps."""


class Training:
    """One rank's training of a task by a contender; constructing it is a collective call.

    Each rank is a node. `options` are the arguments of one of our methods.
    """

    def __init__(self, name: str, task: Task, seed: int, **options: float) -> None:
        rank, size = dist.get_rank(), dist.get_world_size()
        torch.manual_seed(seed)
        self.model = self.network = task.model()
        self.batches = ((x[rank], y[rank]) for x, y in task.batches(seed, size))
        self.optimizer = task.optimizer(self.model.parameters())
        self.records: list[RoundRecord] = []
        if name in (DDP, FP16):
            self.network = _overlapping_ddp(self.model)
        if name == FP16:
            self.network.register_comm_hook(None, fp16_compress_hook)
        if name in (*METHODS, PACED):
            self.network = DistributedDataParallel(self.model)
            method = METHODS.get(name, controlled_streaming)(**options)
            self.optimizer = ConsensusOptimizer(
                self.optimizer, method, model=self.network, telemetry=self.records.append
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

    def finish(self) -> None:
        """Give all ranks the same parameters; a collective call."""
        if isinstance(self.optimizer, ConsensusOptimizer):
            self.optimizer.synchronize()


def size_in_bytes(model: nn.Module) -> int:
    """Return what each of two nodes sends in an all-reduce of the gradients."""
    return sum(parameter.nbytes for parameter in model.parameters())


def _overlapping_ddp(model: nn.Module) -> DistributedDataParallel:
    megabytes = size_in_bytes(model) / 2**20 / BUCKETS
    network = DistributedDataParallel(model, bucket_cap_mb=megabytes, gradient_as_bucket_view=True)
    network.broadcast_buffers = False  # BatchNorm's statistics are averaged once, at the end
    return network
