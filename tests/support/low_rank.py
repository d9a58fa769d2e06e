"""Workers with matrices, whose gradients are mostly of low rank, under any backend."""

import copy
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    RoundRecord,
    StackedTransport,
    controlled_streaming,
)

low_rank = partial(controlled_streaming, compress="low_rank")
SHAPES = (96, 128), (300,), (96, 128), (64, 8, 3, 3), (0,), (5, 40)
SGD = partial(torch.optim.SGD, lr=0.01)
Wrap = Callable[..., Any]


class Run:
    """Some workers of a job: all n of a simulation, or the one that `wrap` connects.

    A gradient is noise in a fixed space of `rank` dimensions on either side, so only rounds hold
    the workers together. NumPy draws it, and its sums are exact: it is the same on all processors.
    """

    def __init__(
        self,
        method: Method,
        workers: int | tuple[Wrap, int] = 2,
        shapes: Sequence[tuple[int, ...]] = SHAPES,
        inner: Any = SGD,
        dtype: torch.dtype = torch.float32,
    ) -> None:
        if isinstance(workers, int):
            wrap = partial(ConsensusOptimizer, transport=StackedTransport(workers))
            self.workers, batch = range(workers), (workers,)
        else:
            wrap, worker = workers
            self.workers, batch = [worker], ()
        self.shapes = shapes
        self.x = nn.ParameterList(torch.zeros(*batch, *each, dtype=dtype) for each in shapes)
        self.records: list[RoundRecord] = []
        options = {"total_steps": 400, "telemetry": self.records.append}
        self.optimizer = wrap(inner(self.x.parameters()), method=method, **options)

    def train(self, steps: int, rank: int = 2) -> Run:
        for _ in range(steps):
            step = self.optimizer.clock
            for p, shape in zip(self.x, self.shapes, strict=True):
                each = [gradient(shape, m, step, rank) for m in self.workers]
                p.grad = torch.stack(each).reshape(p.shape).to(p.dtype)
            self.optimizer.step()
        return self

    def values(self) -> Tensor:
        """Return a row for each worker."""
        return torch.cat(
            [p.detach().reshape(len(self.workers), p.numel() // len(self.workers)) for p in self.x],
            1,
        )

    def reference(self) -> Tensor:
        """Return the reference copy as such rows."""
        return _reference(self.optimizer).view(len(self.workers), -1)

    def distance(self) -> float:
        return self.optimizer.consensus_distance()

    def saved(self) -> list[Any]:
        return copy.deepcopy([self.x.state_dict(), self.optimizer.state_dict()])

    def load(self, saved: list[Any]) -> Run:
        self.x.load_state_dict(saved[0])
        self.optimizer.load_state_dict(saved[1])
        return self


def _reference(optimizer: ConsensusOptimizer) -> Tensor:
    workers = optimizer.workers
    return torch.cat(workers.state.model_compressor.reference(workers.parameters()), -1)


def assert_one_reference(optimizer: ConsensusOptimizer, group: Any = None) -> None:
    """All ranks hold the same reference copy, which factors have moved; a collective call."""
    optimizer.mean_of(0)  # no message stays in flight
    reference = _reference(optimizer)
    every: list[Any] = [None] * dist.get_world_size(group)
    dist.all_gather_object(every, reference, group)
    assert all(torch.equal(each, every[0]) for each in every)
    assert optimizer.workers.state.compressors[0].buffers[1].any()


def gradient(shape: tuple[int, ...], worker: int, step: int, rank: int) -> Tensor:
    fixed, own = np.random.default_rng(0), np.random.default_rng([1, worker, step])
    if len(shape) < 2:
        return torch.from_numpy(own.integers(-99, 100, shape) / 64).float()
    left = fixed.integers(-9, 10, (shape[0], rank))
    right = fixed.integers(-9, 10, (rank, np.prod(shape[1:])))
    product = left @ own.integers(-99, 100, (rank, rank)) @ right
    return torch.from_numpy(product / 4096).float().view(shape)
