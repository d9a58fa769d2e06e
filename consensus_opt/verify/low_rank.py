"""Checks low-rank messages.

Their projections are matrix products, whose last bits differ between devices, and one flipped sign
changes all later bases. So only the arithmetic that moves the reference copy is compared bitwise.
"""

import warnings

import numpy as np
import torch

from consensus_opt import controlled_streaming
from consensus_opt.compression.parameters.factors import LEVELS, Bases, orthonormal
from consensus_opt.compression.parameters.matrices import MIN_SIDE
from consensus_opt.rounds import low_rank_reference as reference
from consensus_opt.verify.engines import Trainer
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import Task, simulate
from consensus_opt.verify.ranks import compare_histories

_METHOD = controlled_streaming(compress="low_rank", share=0.5)
_SIDE = 128
_RANKS = {2: 32, 4: 16}
"""By the number of workers, the matrix rank that ``_METHOD`` sends of a ``_SIDE``-square matrix."""
_FLIPPED = 0.25
"""After three steps, a flipped sign has changed less than this share of what the rounds do."""
_HELD = 0.6
"""After 16 steps, a worker may have this share of the distance that it would have without rounds.
"""


def check_arithmetic(job: VerifyJob) -> str:
    """Compare the bases and the products of this rank's device with those in int64."""
    random = np.random.RandomState(0)
    shapes = (40, 1100), (40, 77)  # large enough for the device's narrow formats
    factors = [torch.from_numpy(random.randint(-LEVELS, LEVELS + 1, shape)) for shape in shapes]
    values = [torch.from_numpy(random.standard_normal(shape)).float() for shape in shapes]
    bases = Bases(*orthonormal([factor[None].to(job.device, torch.int8) for factor in factors]))
    found = torch.zeros(1100, 77, device=job.device)
    bases.add(torch.cat([part.view(1, -1) for part in values], 1).to(job.device), [found])
    u, v = map(reference.orthonormal, factors)
    if count := int((found.cpu() != reference.expand(values[0], values[1], u, v)).sum()):
        return f"{count:,} of {found.numel():,} values differ from the products in int64"
    return ""


def check_simulation(job: VerifyJob, workers: int) -> str:
    """Compare stacked workers on this rank's device with the reference."""
    task = Task(_METHOD, torch.float32, [(_SIDE, _SIDE)], 3, replica_size=1, has_unequal_data=True)
    gradients = task.gradients(0, workers)
    (found,) = simulate(task, workers, job.device)
    *_, expected = reference.train(gradients, _RANKS[workers])
    error = (found[-1] - expected.flatten(1)).norm() / (expected + gradients.sum(0)).norm()
    if not error <= _FLIPPED:
        return f"the weights differ from the reference by {error:.0%} of the rounds' change"
    return ""


def check(job: VerifyJob, train: Trainer, dtype: torch.dtype = torch.float32) -> str:
    """Train on unequal data; workers must keep one reference copy, and stay close. Collective."""
    shapes = [(max(_SIDE, MIN_SIDE * job.replica_size), _SIDE)] * 3 + [(1, 7)]
    task = Task(_METHOD, dtype, shapes, 16, job.replica_size, has_unequal_data=True)
    with warnings.catch_warnings(record=True, action="always") as caught:
        history = train(job, task).history
    if fault := compare_histories(job, history, job.replica_size):
        return fault
    if any("references of the compression differ" in str(warning.message) for warning in caught):
        return "the workers' reference copies differ"
    for layer, found in enumerate(history):
        alone = -task.gradients(layer, job.workers).sum(0).flatten(1)
        mean = alone.mean(0)
        distance = float((found[-1] - mean).norm())
        if not distance <= _HELD * (alone[job.worker] - mean).norm():
            return f"the rounds leave layer {layer} at a distance of {distance:.3g} from the mean"
    return ""
