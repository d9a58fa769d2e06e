"""Compares a training with local steps with its simulation, and that with the plain reference.

The simulation shares its formulas with a real job, so only the reference finds a fault in those.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from consensus_opt import Method, controlled_streaming, dppf, gossip_sgd, streaming
from consensus_opt.methods.schedules import Constant
from consensus_opt.rounds import reference
from consensus_opt.verify.engines import Trainer
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import Task, difference, peaks, rounding, simulate
from consensus_opt.verify.ranks import compare_histories

_STEPS = 6
_CONTROLLED_STEPS = 12
"""Within this many steps, the controller goes from blocking rounds of two bits to overlapped ones.

The overlapped rounds send parts of the model.
"""
_LAYERS = 6
_BLOCKS = 320
"""The number of blocks in a layer, summed over all workers.

So a larger job simulates a smaller model.
"""
_PERIOD = 2
_PULL = 0.25
_PUSH = 0.5
CONTROLLED = controlled_streaming()
STREAMING = streaming(2, pull=1.5, compress=None)
GOSSIP = gossip_sgd("ring")
DPPF = dppf(_PERIOD, alpha=_PULL, lam=Constant(_PUSH))
_SKETCH_ERROR = 0.1
"""DPPF divides its push by a distance that a sketch estimates, with an error of about 3 %."""
_FLIPPED = 0.03
"""The share of a layer's weights that may differ on a GPU after one-bit messages.

Its kernels may add in another order than the simulation. In rare cases that rounds a block's scale
the other way, and the signs of that block differ from then on. One block may always differ.
"""
_LARGEST_FLIP = 2.0
"""The largest difference that a flipped sign may cause, in units of the layer's spread.

The spread is the farthest that any of the layer's weights is from the workers' mean. With either
sign, a weight stays within the spread.
"""
_TYPICAL_FLIP = 0.2
"""The root mean square difference that flipped signs may cause, in units of the spread.

It is small because most weights of such a block keep their signs.
"""


def check(
    job: VerifyJob,
    train: Trainer,
    method: Method,
    dtype: torch.dtype = torch.float32,
    *,
    is_sharded: bool = False,
    uses_adam: bool = False,
    overflows: Sequence[int] = (),
) -> str:
    """Train, and compare this rank's weights with those of its simulated worker; collective."""
    if method == CONTROLLED and job.workers != 2:
        # More than two nodes of several ranks would not cut the model as the simulation does.
        job = replace(job, replica_size=1)
    rows = max(16, _BLOCKS // job.workers)
    if is_sharded:  # each shard has whole blocks, which are then the simulation's blocks too
        shapes = [(rows - rows % job.replica_size, reference.BLOCK)] * _LAYERS
    else:
        shapes = [(rows, reference.BLOCK + layer) for layer in range(_LAYERS - 1)] + [(1, 7)]
    task = Task(method, dtype, shapes, _steps(method), job.replica_size, overflows=overflows)
    if uses_adam:
        task = replace(task, inner=partial(torch.optim.AdamW, lr=0.5, betas=(0.9, 0.95)))
    history = train(job, task).history
    if fault := compare_histories(job, history, job.replica_size):
        return fault
    simulated = simulate(task, job.workers, job.device)
    for layer, (found, workers) in enumerate(zip(history, simulated, strict=True)):
        if method.pushes and is_sharded:  # shards have other sketches than the simulation
            error = 2 * _SKETCH_ERROR / math.sqrt(_LAYERS)  # the layers share a push equally
            fault = _beyond_sketch(found, workers[:, job.worker], error)
        else:
            fault = _difference(job, task, found, workers, job.worker)
        if fault:
            return f"the weights differ from the simulation {fault}, in layer {layer}"
    return ""


def _steps(method: Method) -> int:
    return _CONTROLLED_STEPS if method == CONTROLLED else _STEPS


def _difference(job: VerifyJob, task: Task, found: Tensor, workers: Tensor, worker: int) -> str:
    """Compare one layer of a worker; ``workers`` has the shape ``(steps + 1, workers, size)``."""
    workers = workers.float()
    expected = workers[:, worker]
    precision = torch.float16 if task.method.compress == "fp16" else task.dtype
    tolerance = rounding(precision) * peaks(workers)
    if task.method.compress == "1bit" and job.device.type == "cuda":
        spread = peaks(workers - workers.mean(1, keepdim=True))
        are_flips = _are_flips((found - expected).abs(), tolerance, spread)
        tolerance = tolerance + are_flips * _LARGEST_FLIP * spread
    return difference(found, expected, tolerance)


def _are_flips(gaps: Tensor, tolerance: Tensor, spread: Tensor) -> Tensor:
    """Tell for each step whether a layer's gaps are as few and as small as flipped signs make."""
    most = max(reference.BLOCK, _FLIPPED * gaps.shape[1])
    excess = (gaps - tolerance.unsqueeze(1)).clamp(min=0)
    are_few = excess.count_nonzero(1) <= most
    are_small = excess.norm(dim=1) <= _TYPICAL_FLIP * math.sqrt(most) * spread
    return torch.logical_and(are_few, are_small)


def _beyond_sketch(found: Tensor, expected: Tensor, error: float) -> str:
    """Compare DPPF's weights, where the length of each push may be off by this relative error."""
    for step, gaps in enumerate(found - expected):
        distance = float(gaps.norm(dim=-1).max())
        allowed = error * _PUSH * (step // _PERIOD)
        if not distance <= allowed:
            return f"after step {step} by a distance of {distance:.3g}"
    return ""


def check_simulation(
    job: VerifyJob, method: Method, follow: Callable[[Tensor], Iterator[Tensor]], workers: int
) -> str:
    """Compare stacked workers on this rank's device with the plain reference ``follow``.

    ``follow`` takes gradients of shape ``(steps, workers, size)``, and yields each step's weights.
    """
    task = Task(method, torch.float32, [(100, 250)], _steps(method), replica_size=1)
    gradients = task.gradients(0, workers)
    (found,) = simulate(task, workers, job.device)
    expected = torch.stack([torch.zeros_like(found[0]), *follow(gradients.flatten(2))])
    if method.pushes:
        fault = _beyond_sketch(found, expected, _SKETCH_ERROR)
    else:
        faults = (_difference(job, task, found[:, m], expected, m) for m in range(workers))
        fault = next(filter(None, faults), "")
    return fault and f"the weights differ from the reference {fault}"


def _controlled(gradients: Tensor) -> Iterator[Tensor]:
    start = torch.zeros_like(gradients[0])
    messages = reference.Messages(start, [start.shape[1]])
    control = reference.DefaultControl(messages, normalizes=False)
    remaining = iter(gradients)
    rates = [1.0] * len(gradients)
    steps = reference.controlled_streaming(
        start, messages, control, lambda x, *_: x - next(remaining), rates, delay=2
    )
    return (weights for weights, *_ in steps)


def _streamed(gradients: Tensor) -> Iterator[Tensor]:
    def after(steps: int) -> Tensor:
        start = list(torch.zeros_like(gradients[0]))
        remaining = iter(gradients.flatten(0, 1))
        workers = reference.streaming(start, lambda _, x, __: x - next(remaining), 2, 1.5, steps)
        return torch.stack(workers)

    return map(after, range(1, len(gradients) + 1))


def _on_ring(gradients: Tensor) -> Iterator[Tensor]:
    weights = torch.zeros_like(gradients[0])
    own = torch.eye(len(weights))
    neighbours = (own + own.roll(1, 0) + own.roll(-1, 0)).clamp(max=1)
    mixing = (neighbours / neighbours.sum(1)).tolist()
    for gradient in gradients:
        weights = torch.stack(reference.gossip(list(weights - gradient), mixing))
        yield weights


def _pulled_and_pushed(gradients: Tensor) -> Iterator[Tensor]:
    weights = torch.zeros_like(gradients[0])
    for step, gradient in enumerate(gradients, 1):
        weights = weights - gradient
        if step % _PERIOD == 0:
            weights = torch.stack(reference.dppf(list(weights), _PULL, _PUSH))
        yield weights


FORMULAS = {
    "controlled streaming": (CONTROLLED, _controlled),
    "streaming": (STREAMING, _streamed),
    "gossip": (GOSSIP, _on_ring),
    "DPPF": (DPPF, _pulled_and_pushed),
}
