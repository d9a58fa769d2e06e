"""Compares a training with quantized gradients with the reference, and with an exact all-reduce.

All ranks must have bitwise identical weights after every step. So each rank computes the reference
of only some layers, and the cost of that hardly grows with the size of the job.
"""

import torch
from torch import Tensor

from consensus_opt import quantized_gradients
from consensus_opt.compression.gradients.columns import has_column_scales
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.reference import Reference
from consensus_opt.verify.engines import Shard, Trained, Trainer
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import CPU, Data, Task, difference, simulate
from consensus_opt.verify.ranks import compare_histories, mean_of_ranks

_SHAPES = (
    (300, 200),
    (300,),
    (64, 48, 3, 3),
    (257, 255),
    (1,),
    (521, 389),  # it is larger than ZeRO's buffer, and spans several of its shards
    (256, 256),
    (256, 256),
    (40_001,),
    (4, 96, 130),
    (130, 7),
    (16, 2500),
    (2500, 16),
    (191, 321),
)
_STEPS = 4
"""DDP rebuilds its buckets after the first step, and ZeRO's exchange overlaps from the second."""
_MOST_ERROR = {2: 0.5, 4: 0.12, 8: 0.015}
"""For each number of bits, the largest relative error in the sum of all steps' gradients."""


def check(job: VerifyJob, train: Trainer, dtype: torch.dtype, bits: int = 4) -> str:
    """Train, and return the first fault that this rank finds; collective."""
    method = quantized_gradients(bits)
    task = Task(method, dtype, _SHAPES, _STEPS, job.replica_size, has_uneven_columns=True)
    trained = train(job, task)
    between_ranks = compare_histories(job, trained.history, job.world.size)
    with_all_reduce = _compare_with_all_reduce(job, task, trained.history, _MOST_ERROR[bits])
    return between_ranks or _compare_with_reference(job, task, trained) or with_all_reduce


def check_simulation(job: VerifyJob, workers: int, dtype: torch.dtype, bits: int = 4) -> str:
    """Compare stacked workers on this rank's device with the reference."""
    task = Task(quantized_gradients(bits), dtype, _SHAPES[:5], _STEPS, 1, has_uneven_columns=True)
    for layer, found in enumerate(simulate(task, workers, job.device)):
        expected = _reference(task, layer, _whole(task, layer), workers, dtype)
        if fault := difference(found, expected.unsqueeze(1)):
            return f"layer {layer} differs from the reference {fault}"
    return ""


def _compare_with_all_reduce(job: VerifyJob, task: Task, history: list[Tensor], most: float) -> str:
    """Compare the final weights with those that unquantized gradients would give; collective."""
    sums = []
    for layer in range(len(history)):
        data = Data(task, layer, CPU)
        gradients = [data.of_ranks(job.rank, 1, step) for step in range(task.steps)]
        sums.append(torch.stack(gradients).sum(0).flatten())
    exact = -mean_of_ranks(job, torch.cat(sums))
    final = torch.cat([seen[-1] for seen in history]).float()
    error = float(final.dist(exact) / exact.norm())
    if error <= most:
        return ""
    return f"the weights are {error:.1%} from an exact all-reduce's, and {most:.1%} is allowed"


def _compare_with_reference(job: VerifyJob, task: Task, trained: Trained) -> str:
    layers = range(len(task.shapes))
    if trained.shards is None:
        own = {layer: _whole(task, layer) for layer in layers[job.rank :: job.world.size]}
    else:
        own = {layer: trained.shards[layer] for layer in layers[job.worker :: job.workers]}
    dtype = torch.float32 if trained.has_master_weights else task.dtype
    for layer, shard in own.items():
        if shard.size:
            found = trained.history[layer].narrow(1, shard.start, shard.size)
            if fault := difference(found, _reference(task, layer, shard, job.workers, dtype)):
                return f"layer {layer} differs from the reference {fault}"
    return ""


def _whole(task: Task, layer: int) -> Shard:
    return Shard(0, task.sizes[layer], task.shapes[layer])


def _reference(task: Task, layer: int, shard: Shard, workers: int, dtype: torch.dtype) -> Tensor:
    """Return a shard's weights after 0, 1, ... steps, which an optimizer updates in ``dtype``."""
    bits = task.method.gradient_bits
    assert bits is not None
    columns = Gradient.of("", torch.empty(shard.shape, device="meta")).columns
    reference = Reference(shard.size, workers, bits, columns if has_column_scales(bits) else None)
    weights = [torch.zeros(shard.size, dtype=dtype)]
    for gradients in task.gradients(layer, workers).flatten(2).narrow(2, shard.start, shard.size):
        mean = reference.mean(gradients.unbind())
        weights.append(weights[-1] - mean.to(task.dtype))
    return torch.stack(weights).to(task.dtype)
