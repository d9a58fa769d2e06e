"""The lag that the package measures, beside the loss of the common model minus that of the mean.

`LARGE_LAG` in `consensus_opt/_prefix/guarantees/common_model.py` is chosen on these runs. Both
models get the mean of the workers' running statistics.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean, median
from typing import NamedTuple

import torch
from torch import Tensor

from benchmarks.common import tasks
from benchmarks.common.report import grouped, markdown
from benchmarks.common.store import Run
from benchmarks.quality.runs import Warnings, without_denormals
from benchmarks.quality.tasks import shared
from benchmarks.quality.training import Stacked, fit, score
from consensus_opt import ConsensusOptimizer, StackedTransport
from consensus_opt._prefix.guarantees.common_model import _LEAST_LAG, LARGE_LAG
from consensus_opt._prefix.options import read_method

KEYS = ("seed", "task", "method")
SEEDS = (0,)
WORKERS = 4
TASKS = {
    "GPT": shared(replace(tasks.LANGUAGE_MODEL, steps=600)),
    "ResNet-8": shared(replace(tasks.RESNET, steps=600), in_turn=True),
}
METHODS = (
    "controlled_streaming()",
    "controlled_streaming(share=0.25)",
    "controlled_streaming(share=0.0625)",
    "controlled_streaming(share=0.02)",
    "local_sgd(32)",
)
LOOKS = (10, 20, 30, 45, 60, 90, 120, 180, 270, 400, 560)
"""The steps after which both models are evaluated."""
THRESHOLDS = sorted({0.02, 0.05, 0.1, 0.2, 0.4, LARGE_LAG})
LARGE_GAP = 0.05
"""A user should be told if the common model's loss is this share above that of the mean."""
_SHOWN = (20, 60, 180, 560)


class Look(NamedTuple):
    """The lag in steps after a step, and the held-out losses of both models."""

    step: int
    lag: float
    common: float
    mean: float

    @property
    def gap(self) -> float:
        return self.common / self.mean - 1

    def is_reported(self, threshold: float) -> bool:
        return self.lag > max(_LEAST_LAG, threshold * self.step)


def measure(seed: int, task: str, method: str) -> Run:
    """Train stacked workers, and look at them after the steps in `LOOKS`."""
    training = TASKS[task]
    torch.manual_seed(seed)
    workers = Stacked(training, training.model(), WORKERS)
    (inner,) = workers.optimizers()
    with Warnings().listening(), without_denormals():
        options = {"transport": StackedTransport(WORKERS), "total_steps": training.steps}
        optimizer = ConsensusOptimizer(inner, read_method(method), **options)
        optimizer.workers.latest_mean.is_wanted = True
        steps = fit(workers, [optimizer], training.batches(seed, WORKERS))
        looks = [_look(workers, optimizer) for step in steps if step - 1 in LOOKS]
        optimizer.synchronize()
        optimizer.log_summary()  # while nothing is printed
    return {"seed": seed, "task": task, "method": method, "looks": looks}


@torch.no_grad()
def _look(workers: Stacked, optimizer: ConsensusOptimizer) -> Look:
    values = optimizer.workers.common_values()
    rows = dict(zip(map(id, values.x.tensors), values.rows(), strict=True))
    common = {name: rows[id(p)].view(p.shape)[0] for name, p in workers.parameters.items()}
    mean = {name: p.mean(0) for name, p in workers.parameters.items()}
    return Look(optimizer.clock, round(values.lag, 2), _loss(workers, common), _loss(workers, mean))


def _loss(workers: Stacked, weights: dict[str, Tensor]) -> float:
    model = workers.result()
    model.load_state_dict(weights, strict=False)
    loss = score(workers.training, model)["loss"]
    model.train()
    return loss


def _looks(runs: Sequence[Run]) -> list[Look]:
    return [Look(*each) for run in runs for each in run.get("looks", ())]


def by_method(runs: Sequence[Run]) -> str:
    """Return the lag in steps and the gap in the loss at some steps, as means over the seeds."""
    rows = []
    groups = grouped((run for run in runs if "looks" in run), lambda r: (r["task"], r["method"]))
    for (task, method), own in groups.items():
        at = grouped(_looks(own), lambda look: look.step)
        rows.append([task, f"`{method}`", *(_cell(at.get(step, [])) for step in _SHOWN)])
    return markdown(["task", "method", *(f"lag; gap at step {step}" for step in _SHOWN)], rows)


def _cell(looks: Sequence[Look]) -> str:
    if not looks:
        return ""
    return f"{fmean(each.lag for each in looks):.0f}; {fmean(each.gap for each in looks):.1%}"


def by_threshold(runs: Sequence[Run]) -> str:
    """Return how well each threshold tells the large gaps from the others."""
    looks = _looks(runs)
    rows = []
    for threshold in THRESHOLDS if looks else ():
        reported = [each.gap for each in looks if each.is_reported(threshold)]
        silent = [each.gap for each in looks if not each.is_reported(threshold)]
        name = f"**{threshold}**" if threshold == LARGE_LAG else str(threshold)
        rows.append([name, *_counts(reported), *_counts(silent)])
    columns = (f"with a gap above {LARGE_GAP:.0%}", "median gap")
    return markdown(["lag ÷ step", "reported", *columns, "not reported", *columns], rows)


def _counts(gaps: Sequence[float]) -> list[str]:
    large = sum(gap > LARGE_GAP for gap in gaps)
    return [str(len(gaps)), str(large), f"{median(gaps):.1%}" if gaps else ""]
