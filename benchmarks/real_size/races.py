"""Timed jobs of the tuned rivals and our methods, which take turns on the cores."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain
from operator import itemgetter
from pathlib import Path

from benchmarks.common.report import grouped
from benchmarks.common.store import Run, select
from benchmarks.real_size import jobs
from benchmarks.real_size.jobs import EIGHT_NODES, TASKS, Job
from benchmarks.real_size.rivals import (
    ESTIMATED,
    FP16,
    FP32,
    NEVER_BLOCKING,
    QUANTIZED,
    STREAMING,
    TUNED,
    TWO_BITS,
    Contender,
)

ALONE = Contender(jobs.NO_NETWORK, jobs.NO_NETWORK)
ALL_REDUCES = FP32, FP16
ON_FASTER_LINK = replace(NEVER_BLOCKING, title="the same behind a faster link")
Heat = tuple[Contender, ...]


@dataclass(frozen=True)
class Race:
    """Contenders on one task behind one link. Whole jobs count for the losses of the seed too.

    Attributes:
        heats: The groups of contenders that fit into memory together, and take turns.
        extrapolated: Contenders whose time the link alone decides. They run a few steps, apart.
        length: The part of their steps that the contenders in the heats take.
    """

    task: str
    launcher: str
    mbit: float
    seed: int
    heats: Sequence[Heat]
    extrapolated: Sequence[Contender] = ()
    length: float = 1

    @property
    def title(self) -> str:
        return f"{TASKS[self.task].model}, {self.launcher}, {self.mbit} Mbit/s"

    def job(self, contender: Contender) -> Job:
        """Return the job that gives a contender's time."""
        is_short = contender in self.extrapolated
        return Job(
            self.task,
            self._launcher(contender),
            contender.method,
            seed=0 if is_short else self.seed,
            nodes=TASKS[self.task].nodes,
            mbit=self.mbit,
            flags=contender.flags,
            length=0.025 if is_short else round(self.length * contender.length, 3),
            prefix=contender.prefix,
        )

    def _launcher(self, contender: Contender) -> str:
        """PowerSGD needs DDP. DeepSpeed's own all-reduce would also all-gather the parameters."""
        if self.launcher != "deepspeed":
            return "python" if contender == ALONE else self.launcher
        uses_ddp = contender.method in jobs.BASELINES and contender != ALONE
        return "torchrun" if uses_ddp else self.launcher

    def run(self, heat: Heat, cache: Path) -> list[Run]:
        """Run the jobs of a heat, on idle cores."""
        found = jobs.run_in_turns([self.job(each) for each in heat], cache)
        return [run | {"race": self.title} for run in found]

    def runs_in(self, runs: Sequence[Run]) -> dict[Contender, Run]:
        """Return each contender's run, or nothing unless one processor has timed all of them."""
        for own in grouped(select(runs, race=self.title), itemgetter("processor")).values():
            by_job = {Job.of(run): run for run in own}
            found = {each: by_job.get(self.job(each)) for each in chain(*self.heats)}
            if all(found.values()):
                return found
        return {}

    def missing_heats(self, runs: Sequence[Run], processor: str) -> list[Heat]:
        """Return the heats that this processor has to run, unless some processor has run all."""
        if self.runs_in(runs):
            return []
        done = set(map(Job.of, select(runs, race=self.title, processor=processor)))
        return [heat for heat in self.heats if not done.issuperset(map(self.job, heat))]


class Duel(Race):
    """A race of streaming that never blocks against the task's fastest rival, which comes first."""

    @property
    def rival(self) -> Contender:
        return self.heats[0][0]

    def job(self, contender: Contender) -> Job:
        """Behind a link that is five times as fast, streaming also gives the loss of a new seed."""
        job = super().job(contender)
        if contender == ON_FASTER_LINK:
            return replace(job, mbit=5 * self.mbit, seed=(self.seed + 1) % 2)
        return job


_, _GPT_PERIODIC, _ = TUNED["gpt"]
_RESNET_POWERSGD, _RESNET_PERIODIC = TUNED["resnet"]
_VIT_POWERSGD, _VIT_PERIODIC = TUNED["vit"]
RACES = (
    Race(
        "gpt",
        "torchrun",
        mbit=45,
        seed=2,
        heats=[(*TUNED["gpt"], QUANTIZED, STREAMING, ESTIMATED, ALONE)],
        extrapolated=ALL_REDUCES,
    ),
    Race(
        "gpt", "torchrun", mbit=225, seed=1, heats=[(FP16, QUANTIZED, STREAMING, ESTIMATED, ALONE)]
    ),
    Race("gpt", "torchrun", mbit=80, seed=1, heats=[(QUANTIZED, TWO_BITS, ALONE)]),
    Race(
        EIGHT_NODES,
        "torchrun",
        mbit=45,
        seed=0,
        heats=[(*TUNED[EIGHT_NODES], ESTIMATED, NEVER_BLOCKING), (QUANTIZED, TWO_BITS, ALONE)],
        extrapolated=[FP16],
        length=0.1,
    ),
    Race(
        "resnet",
        "torchrun",
        mbit=80,
        seed=1,
        heats=[(_RESNET_POWERSGD, QUANTIZED, TWO_BITS, ESTIMATED, ALONE)],
        extrapolated=ALL_REDUCES,
    ),
    Race(
        "resnet",
        "horovodrun",
        mbit=80,
        seed=0,
        heats=[(_RESNET_PERIODIC, QUANTIZED, STREAMING, ALONE)],
        extrapolated=[FP16],
    ),
    Race(
        "vit",
        "deepspeed",
        mbit=150,
        seed=1,
        heats=[(_VIT_POWERSGD, ESTIMATED), (QUANTIZED, ALONE), (_VIT_PERIODIC,)],
        extrapolated=[FP16],
    ),
)
DUELS = (
    Duel(
        "gpt",
        "torchrun",
        mbit=55,
        seed=1,
        heats=[(_GPT_PERIODIC, NEVER_BLOCKING, ON_FASTER_LINK, ALONE)],
    ),
    Duel(
        "resnet",
        "horovodrun",
        mbit=45,
        seed=1,
        heats=[(_RESNET_PERIODIC, NEVER_BLOCKING, ON_FASTER_LINK, ALONE)],
    ),
    Duel(
        "vit",
        "deepspeed",
        mbit=90,
        seed=0,
        heats=[(_VIT_POWERSGD, NEVER_BLOCKING), (ON_FASTER_LINK, ALONE)],
    ),
)
