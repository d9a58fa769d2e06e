"""Checks ``low_rank_gradients()``: the workers stay identical, and their passes see offsets.

An offset shifts a worker's weights of a matrix for the time of a training pass.

The method's factors are matrix products, whose last bits differ between devices, and one flipped
code changes all later bases. So the weights are compared with an exact all-reduce, within a bound.
"""

import torch
from torch import Tensor

from consensus_opt import low_rank_gradients
from consensus_opt.verify.engines import Trainer
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import Task
from consensus_opt.verify.ranks import compare_histories

_STEPS = 20
_MOST_ERROR = 0.6
"""The largest relative error that is allowed.

The data are noise, of which about four steps wait in the residuals: sqrt(4 / 20) is 0.45.
"""


def check(job: VerifyJob, train: Trainer, dtype: torch.dtype = torch.float32) -> str:
    """Train, and return the first fault that this rank finds; collective."""
    matrices = [(64 * job.replica_size + 3, 130), (64 * job.replica_size, 16, 3, 3)]
    task = Task(low_rank_gradients(share=1), dtype, [*matrices, (300,)], _STEPS, job.replica_size)
    history = train(job, task).history
    if fault := compare_histories(job, [seen[-1:] for seen in history], job.world.size):
        return fault
    in_last_pass = [seen[-2] for seen in history]
    sums = job.world.gather(
        torch.stack([_sum_of_parts(weights) for weights in in_last_pass]).flatten()
    )
    for layer, of_ranks in enumerate(sums.view(job.world.size, len(history), -1).unbind(1)):
        have_offsets = bool((of_ranks != of_ranks[0]).any(0).all())
        if job.workers > 1 and have_offsets != (layer < len(matrices)):
            return f"layer {layer} has {'' if have_offsets else 'no '}offsets in a training pass"
        exact = -task.gradients(layer, job.workers).mean(1).sum(0).flatten()
        error = float(history[layer][-1].float().dist(exact) / exact.norm())
        if not error <= _MOST_ERROR:
            return f"layer {layer} is {error:.0%} from an exact all-reduce's weights"
    return ""


def _sum_of_parts(weights: Tensor) -> Tensor:
    """Return a sum for each half, so that a missing shard of the offsets shows."""
    return torch.stack([half.double().sum() for half in weights.chunk(2)])
