"""From runs to figures: the time to the same loss is steps to that loss, times seconds a step.

Each function returns None where a run that it needs is missing. Nothing is extrapolated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from statistics import fmean, median
from typing import NamedTuple

from benchmarks.common.store import Run, select
from benchmarks.race.contenders import DDP, OURS, RIVALS, Options
from benchmarks.race.losses import LENGTHS, SEEDS, stand_in, variants
from benchmarks.race.seconds import LINKS, SECONDS
from benchmarks.race.tasks import IMAGES, OPTIMIZERS
from consensus_opt.cli import estimates
from consensus_opt.rounds.monitoring.prices import CLEAR, Price

MOST_STEPS = 1 / min(LENGTHS)
AHEAD, LEVEL, BEHIND = "ahead", "level", "behind"


class Figure(NamedTuple):
    """A ratio to DDP's; with `is_bound` the true one is larger."""

    value: float
    is_bound: bool = False

    def __str__(self) -> str:
        return f"{'> ' * self.is_bound}{self.value:.2f}"


@dataclass(frozen=True)
class Entrant:
    """A variant of a contender on a task, as far as `runs` tell of it."""

    runs: Sequence[Run]
    task: str
    workers: int
    name: str
    variant: Options = field(default_factory=dict)

    @property
    def ddp(self) -> Entrant:
        return replace(self, name=DDP, variant={})

    def trainings(self, length: float = 1) -> dict[int, Run]:
        """Return the reported runs by their seeds."""
        own = stand_in(self.task, self.name, self.workers)
        found = select(self.runs, **own, variant=self.variant, length=length)
        return {run["seed"]: run for run in found if run["seed"] in SEEDS}

    def gaps(self, key: str = "loss") -> list[float]:
        """Return the loss above DDP's, for each seed that both have."""
        own, ddp = self.trainings(), self.ddp.trainings()
        return [own[seed][key] - ddp[seed][key] for seed in own if seed in ddp]

    def steps(self) -> Figure | None:
        """Return the steps over those of the shortest schedule in which DDP reaches the same loss.

        DDP's loss is interpolated in the logarithm of its steps. The result is 1 at least.
        """
        lengths = sorted((*LENGTHS, 1))
        curve = [self.ddp.trainings(length).get(SEEDS[0]) for length in lengths]
        if not self.gaps() or None in curve:
            return None
        if (gap := fmean(self.gaps())) <= 0:
            return Figure(1.0)
        rises = [run["loss"] - curve[-1]["loss"] for run in curve]
        if gap > rises[0]:
            return Figure(MOST_STEPS, is_bound=True)
        pairs = pairwise(zip(lengths, rises, strict=True))
        (short, high), (long, low) = next(pair for pair in pairs if pair[1][1] < gap)
        return Figure(1 / long * (long / short) ** ((gap - low) / (high - low)))

    def levels(self) -> list[tuple[Options, float]]:
        """Return what has to be timed, each with its weight."""
        if self.name != OURS:
            return [(self.variant, 1)]
        return [level for run in self.trainings().values() for level in run["levels"]]

    def price(self) -> Price:
        """Return what our trainings sent and cost, for the advice of the package."""
        levels = self.levels()
        steps, bits = (
            [
                sum(n * each["bits"] ** power for each, n in levels if each["wait"] == wait)
                for wait in (False, True)
            ]
            for power in (0, 1)
        )
        share, awaited = (total / (n or 1) for total, n in zip(bits, steps, strict=True))
        gap = max(0.0, fmean(self.gaps()))
        points = max(0.0, -100 * fmean(self.gaps("accuracy"))) if self.task in IMAGES else 0.0
        return Price(gap, self.steps().value, share, steps[1] / sum(steps), awaited, points)

    def timings(self, variant: Options, **link: int) -> list[Run]:
        own = {"task": self.task, "workers": self.workers, "name": self.name, "variant": variant}
        return [run for run in select(self.runs, **own, **link) if "link" in run]

    def step_time(self, link: int) -> float | None:
        """Return a step over a step without a network: the mean over a training."""
        return self._weighted(lambda run: run["seconds"] / run["alone"], link=link)

    def share_of_bytes(self) -> float | None:
        """Return the bytes on the wire over DDP's."""
        own, ddp = (each._weighted(lambda run: run["bytes"]) for each in (self, self.ddp))
        return own / ddp if own and ddp else None

    def time(self, link: int) -> Figure | None:
        """Return the time to the same loss over DDP's time."""
        steps, own, ddp = self.steps(), self.step_time(link), self.ddp.step_time(link)
        return Figure(steps.value * own / ddp, steps.is_bound) if steps and own and ddp else None

    def _weighted(self, value: Callable[[Run], float], **link: int) -> float | None:
        found = [(self.timings(level, **link), weight) for level, weight in self.levels()]
        if not found or not all(timings for timings, _ in found):
            return None
        total = sum(weight * median(map(value, timings)) for timings, weight in found)
        return total / sum(weight for _, weight in found)


def entrants(runs: Sequence[Run], task: str, workers: int, name: str) -> list[Entrant]:
    """Return all variants of a contender."""
    return [Entrant(runs, task, workers, name, variant) for variant in variants(task, name)]


def planned(task: str, workers: int, link: int) -> Options:
    """Return the arguments of the line that `consensus-opt plan` prints.

    The size of the model cancels. Where `plan` says to stay with DDP, that line races all the same.
    """
    cluster = estimates.Cluster(workers, 1, 4 / (link * SECONDS), LINKS[link] / 2)
    found = estimates.estimate(cluster, 1, SECONDS, OPTIMIZERS[task])
    tolerance = estimates.choose([each for each in found if each.tolerance]).tolerance
    return {"tolerance": tolerance} if tolerance != 1 else {}


def best_time(runs: Sequence[Run], task: str, workers: int, name: str, link: int) -> Figure | None:
    """Return the time of a rival's best variant behind this link, or that of our planned line."""
    if name == OURS:
        return Entrant(runs, task, workers, OURS, planned(task, workers, link)).time(link)
    times = [each.time(link) for each in entrants(runs, task, workers, name)]
    return min(filter(None, times), default=None)


def best_rival(
    runs: Sequence[Run], task: str, workers: int, link: int
) -> tuple[Figure, str] | None:
    """Return the lowest time of a rival, and its name; None unless all rivals have run."""
    times = [(best_time(runs, task, workers, name, link), name) for name in RIVALS]
    return min(times) if all(time for time, _ in times) else None


def verdict(runs: Sequence[Run], task: str, workers: int, link: int) -> str | None:
    """Compare our planned line with the best rival."""
    ours, rival = best_time(runs, task, workers, OURS, link), best_rival(runs, task, workers, link)
    if not ours or not rival:
        return None
    if ours.value >= CLEAR * rival[0].value:
        return BEHIND
    return AHEAD if rival[0].value >= CLEAR * ours.value and not ours.is_bound else LEVEL
