"""The trials that tune DDP and the rivals, on a seed of their own. `auto` gets none.

A trial runs on a fast link, and gives a loss and a number of bytes. Neither depends on the link, so
they tell which trial should be the fastest behind each one.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

from benchmarks.common.store import Run
from benchmarks.race.jobs import MODEL_BYTES, Job
from benchmarks.race.nodes import DDP, POWERSGD, SPARSELOCO, TORCHFT
from benchmarks.race.task import STEPS

SEED = 9
LR = 4e-3
"""The best learning rate of DDP's trials."""
STRETCH = 1.5
"""A trial of DDP with so many times the steps shows how much loss further steps make up for."""
_LONGEST = 2
"""No rival's job takes more than this multiple of DDP's steps."""


def ddp(nodes: int, seed: int = SEED, lr: float = LR, length: float = 1) -> Job:
    """Return the training whose loss all contenders have to reach."""
    return Job(DDP, nodes, lr, round(length * STEPS[nodes]), seed)


def trial(method: str, nodes: int = 2, lr: float = LR, **settings: float) -> Job:
    return replace(ddp(nodes, lr=lr), method=method, settings=settings)


def _sparseloco(period: int, one_in: int, outer_lr: float, lr: float = LR, nodes: int = 2) -> Job:
    return trial(SPARSELOCO, nodes, lr, period=period, one_in=one_in, outer_lr=outer_lr)


def _torchft(period: int, outer_lr: float, momentum: float, nodes: int = 2) -> Job:
    return trial(TORCHFT, nodes, period=period, outer_lr=outer_lr, momentum=momentum, mixing=0.5)


TRIALS = [
    *(ddp(2, lr=lr) for lr in (3e-3, LR, 6e-3, 12e-3)),
    ddp(2, length=STRETCH),
    *(_sparseloco(8, 32, outer_lr) for outer_lr in (0.6, 1.0)),
    _sparseloco(8, 32, 1.0, lr=2e-3),
    _sparseloco(8, 32, 0.8, lr=6e-3),
    *(_sparseloco(4, 8, outer_lr) for outer_lr in (0.8, 1.4)),
    _sparseloco(4, 32, 0.8),
    _sparseloco(8, 128, 0.8),
    _torchft(16, 1.0, momentum=0.0),
    *(_torchft(period, 0.7, momentum=0.5) for period in (16, 40, 120)),
    *(trial(POWERSGD, rank=rank) for rank in (1, 4, 16)),
    ddp(4),
    ddp(4, length=STRETCH),
    _sparseloco(4, 32, 0.8, nodes=4),
    _torchft(40, 0.7, momentum=0.5, nodes=4),
]


def loss_of(run: Run) -> float:
    """Return the held-out loss, which is infinite if the training diverged."""
    return math.inf if run["loss"] is None else run["loss"]


def gap(run: Run, runs: Sequence[Run]) -> float:
    """Return a run's loss minus that of DDP with the same seed."""
    return loss_of(run) - loss_of(ddp(run["nodes"], run["seed"]).run_in(runs))


def step_factor(run: Run, runs: Sequence[Run]) -> float:
    """Return the factor on a run's steps with which it would end at DDP's loss.

    We take the loss to fall with the logarithm of the steps, as fast as DDP's does.
    """
    gain = -gap(ddp(run["nodes"], length=STRETCH).run_in(runs), runs)
    return STRETCH ** (gap(run, runs) / gain)


def share_of_bytes(run: Run) -> float:
    """Return what a node is charged for in a step, as a share of the model in fp32."""
    return run["bytes"] / run["steps"] / MODEL_BYTES


def least_time(run: Run, link: int, runs: Sequence[Run]) -> float:
    """Return the time to DDP's loss that a trial's bytes allow, over that without a network.

    SparseLoCo waits for its messages, and PowerSGD may hide them. So may torchft, but its fragments
    are unequal, and each has to arrive before the last step of its turn. That leaves it about two
    thirds of the time. Compression takes no time here.
    """
    on_link = link * share_of_bytes(run)
    step = {SPARSELOCO: 1 + on_link, POWERSGD: max(1, on_link), TORCHFT: max(1, 1.5 * on_link)}
    return step_factor(run, runs) * step[run["method"]]


def best_trial(method: str, nodes: int, link: int, runs: Sequence[Run]) -> Run:
    """Return the trial of a rival that promises the least time behind this link."""
    tried = [job.run_in(runs) for job in TRIALS if (job.method, job.nodes) == (method, nodes)]
    return min(tried, key=lambda run: least_time(run, link, runs))


def tuned(method: str, nodes: int, link: int, runs: Sequence[Run]) -> Job:
    """Return that trial with about the steps that it needs for DDP's loss."""
    best = best_trial(method, nodes, link, runs)
    length = min(max(step_factor(best, runs), 1), _LONGEST)
    steps = 8 * round(length * STEPS[nodes] / 8)
    return replace(trial(method, nodes, best["lr"], **best["settings"]), steps=steps)
