"""A model whose gradients are known exactly, and whose backward pass provokes races.

The loss is linear in the weights, so the gradients are the data. These are small integers times
powers of two, whose sums are exact in any order. No result depends on a matrix product, and so none
depends on TF32 or on a nondeterministic kernel. Any rank can compute the gradients of all others.

Nothing here makes the host wait for a GPU before the training has ended.
"""

import math
import time
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, partial, reduce
from itertools import product
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, Method, StackedTransport
from consensus_opt.verify.job import VerifyJob

PASSES = 2
"""The backward passes that a step accumulates."""
LOSS_SCALE = 256
"""The loss scale with which a training starts, if it has one."""
CPU = torch.device("cpu")
_POOL = 1 << 19
"""The number of random values in the pool. Each gradient is a window of at most half of them."""
_DELAY_CYCLES = 4_000_000
_DELAY_SECONDS = 0.001


@dataclass(frozen=True)
class Task:
    """What to train.

    Attributes:
        dtype: The dtype of the weights and of their gradients.
        shapes: The shape of each layer's weight.
        replica_size: The number of ranks in a worker.
        inner: Creates the inner optimizer. By default it subtracts the gradient.
        overflows: The steps, counted from 0, in which the last rank's gradients are not finite.
            If there are any, the training scales its loss.
        has_unequal_data: Whether each worker has a drift of its own, which only rounds can undo.
        has_uneven_columns: Whether matrices have columns of unequal scale, and a row of zeros.
    """

    method: Method
    dtype: torch.dtype
    shapes: Sequence[tuple[int, ...]]
    steps: int
    replica_size: int
    inner: Callable[[Any], torch.optim.Optimizer] = partial(torch.optim.SGD, lr=1.0)  # noqa: RUF009
    overflows: Sequence[int] = ()
    has_unequal_data: bool = False
    has_uneven_columns: bool = False

    @property
    def sizes(self) -> list[int]:
        return [math.prod(shape) for shape in self.shapes]

    def gradients(self, layer: int, workers: int) -> Tensor:
        """Return each worker's mean gradient of a layer, as ``(steps, workers, *shape)``."""
        data = Data(self, layer, CPU)
        return torch.stack([data.of_workers(workers, step) for step in range(self.steps)])


class Data:
    """The gradients of one layer for all ranks and steps, in fp32.

    For a method with a controller the gradients have a common drift, which keeps the controller's
    decisions far from its thresholds.
    """

    def __init__(self, task: Task, layer: int, device: torch.device) -> None:
        self._layer = layer
        self._ranks = task.replica_size
        self._shape = task.shapes[layer]
        # The integers are multiples of the odd factor of the replica size, so a mean is exact too.
        odd = self._ranks // math.gcd(self._ranks, 16)
        limit = 2**16 if task.dtype == torch.float32 else 2**8  # for a worker's sum
        most = limit // (PASSES * self._ranks * odd)
        unit = odd / 2 ** (odd * most).bit_length()
        self._has_unequal_data = task.has_unequal_data
        scales = torch.full(self._shape, unit)
        if task.has_uneven_columns and len(self._shape) == 2:
            scales /= 2 ** (torch.arange(self._shape[1]) % 5)
            scales[1] = 0
        has_controller = task.method.name == "controlled_streaming"
        noise = max(1, most // 8) if has_controller else most
        self._pool = _integers(noise, device)
        self._drift = most - noise
        self._scales = scales.to(device)

    def _window(self, key: str) -> Tensor:
        start = zlib.crc32(f"{self._layer} {key}".encode()) % (_POOL // 2)
        return self._pool[start : start + math.prod(self._shape)].view(self._shape)

    def of_pass(self, rank: int, step: int, number: int) -> Tensor:
        """Return a rank's gradient in one backward pass."""
        values = self._window(f"{rank} {step} {number}")
        if self._drift:
            drift = f"drift {rank // self._ranks}" if self._has_unequal_data else "drift"
            values = values.add(self._window(drift).sign(), alpha=self._drift)
        return values * self._scales

    def of_ranks(self, first: int, count: int, step: int) -> Tensor:
        """Return a step's mean gradient over ``count`` consecutive ranks, from ``first`` on."""
        passes = product(range(first, first + count), range(PASSES))
        return (
            reduce(torch.add, (self.of_pass(rank, step, number) for rank, number in passes)) / count
        )

    def of_workers(self, workers: int, step: int) -> Tensor:
        """Return each worker's mean gradient in a step, stacked."""
        firsts = range(0, workers * self._ranks, self._ranks)
        return torch.stack([self.of_ranks(first, self._ranks, step) for first in firsts])


@cache
def _integers(most: int, device: torch.device) -> Tensor:
    random = np.random.RandomState(0)  # NumPy never changes this stream
    return torch.from_numpy(random.randint(-most, most + 1, _POOL)).to(device, torch.float32)


class Model(nn.Module):
    """A chain of layers, each of which adds the inner product of its weight and its data.

    Worker 0 starts from zeros. The others start elsewhere, so they depend on the first broadcast.
    """

    def __init__(self, task: Task, job: VerifyJob) -> None:
        super().__init__()
        self._layers = [_Layer(task, layer, job) for layer in range(len(task.shapes))]
        self.layers = nn.ModuleList(self._layers)
        self._zero = torch.zeros((), dtype=task.dtype, device=job.device)
        self._overflows = task.overflows if job.rank == job.world.size - 1 else ()

    def forward(self, step: int, number: int) -> Tensor:
        """Return the loss of a step's pass with this number."""
        loss = self._zero.clone().requires_grad_()
        for layer in self.layers:
            loss = layer(loss, step, number)
        return loss * math.inf if step in self._overflows else loss

    def history(self) -> list[Tensor]:
        """Return for each layer the weights that its forward pass saw after 0, 1, ... steps."""
        return [layer.seen.cpu().flatten(1) for layer in self._layers]


class _Layer(nn.Module):
    def __init__(self, task: Task, layer: int, job: VerifyJob) -> None:
        super().__init__()
        shape = task.shapes[layer]
        start = torch.full(shape, job.worker, dtype=task.dtype, device=job.device)
        self.weight = nn.Parameter(start)
        self.seen = start.new_full((task.steps + 1, *shape), torch.nan)
        self._data = Data(task, layer, job.device)
        self._rank = job.rank
        self._roll_call = job.roll_call
        self._recent_bytes = [size * task.dtype.itemsize for size in task.sizes[layer : layer + 3]]

    def forward(self, loss: Tensor, step: int, number: int) -> Tensor:
        self._roll_call.progress += 1
        if number == 0:
            self.seen[step].copy_(self.weight.detach())
        data = self._data.of_pass(self._rank, step, number).to(self.seen.dtype)
        loss = loss + (self.weight * data).sum()
        if loss.requires_grad:
            loss.register_hook(lambda _: self._provoke_races(step, number))  # type: ignore[no-untyped-call]
        return loss

    def _provoke_races(self, step: int, number: int) -> None:
        """Overwrite the memory that the later layers have just freed, and let one rank be late.

        The messages of the other ranks then stay in flight while their backward passes go on. The
        late rank's GPU falls behind its host, so a stream that fails to wait reads too early.
        """
        self._roll_call.progress += 1
        device = self.seen.device
        sizes = [size // part for size in self._recent_bytes for part in (1, 4, 8)]
        # These bytes are NaN in each floating-point type. All tensors are freed at once.
        _ = [torch.full((size,), 0xFF, dtype=torch.uint8, device=device) for size in sizes]
        if number == PASSES - 1 and self._rank == step % 3:
            if device.type == "cuda":
                torch.cuda._sleep(_DELAY_CYCLES)  # type: ignore[no-untyped-call]
            else:
                time.sleep(_DELAY_SECONDS)


def simulate(task: Task, workers: int, device: torch.device) -> list[Tensor]:
    """Train stacked workers; return each layer's weights as ``(steps + 1, workers, size)``."""
    data = [task.gradients(layer, workers) for layer in range(len(task.shapes))]
    zeros = [torch.zeros(workers, *shape, dtype=task.dtype, device=device) for shape in task.shapes]
    weights = [nn.Parameter(start) for start in zeros]
    history = [start.new_zeros(task.steps + 1, *start.shape) for start in zeros]
    transport = StackedTransport(workers)
    optimizer = ConsensusOptimizer(task.inner(weights), task.method, transport=transport)
    for step in range(task.steps):
        for weight, of_layer in zip(weights, data, strict=True):
            weight.grad = of_layer[step].to(weight)
            if step in task.overflows:  # without momentum, this is the same as a skipped step
                weight.grad[-1] = 0
        optimizer.step()
        for weight, seen in zip(weights, history, strict=True):
            seen[step + 1] = weight.detach()
    optimizer.synchronize()
    return [seen.cpu().flatten(2) for seen in history]


def rounding(dtype: torch.dtype) -> float:
    """Return the relative error that is allowed, because a backend adds in an order of its own."""
    last_bits = 32 if dtype == torch.float32 else 4
    return last_bits * torch.finfo(dtype).eps


def peaks(history: Tensor) -> Tensor:
    """Return the largest magnitude up to each step; the steps are the first axis."""
    return history.flatten(1).float().abs().amax(1).cummax(0).values


def difference(
    found: Tensor,
    expected: Tensor,
    tolerance: Tensor | float = 0.0,
    first_step: int = 0,
) -> str:
    """Describe the first step whose weights differ by more than its tolerance, if any."""
    gaps = (found.float() - expected.float()).abs_()
    tolerances = torch.as_tensor(tolerance).expand(len(gaps))
    for step, (gap, allowed) in enumerate(zip(gaps, tolerances, strict=True), first_step):
        if count := gap.numel() - int((gap <= allowed).sum()):
            largest = float(gap.max())
            return (
                f"after step {step} in {count:,} of {gap.numel():,} values, by up to {largest:.3g}"
            )
    return ""
