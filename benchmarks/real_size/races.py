"""Timed jobs of the tuned rivals and our methods, which take turns on the cores."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.common.store import Run, select
from benchmarks.real_size import jobs, rivals
from benchmarks.real_size.jobs import Job
from benchmarks.real_size.rivals import ESTIMATED, FP16, FP32, QUANTIZED, STREAMING, Contender

ALONE = Contender(jobs.NO_NETWORK, jobs.NO_NETWORK)
ALL_REDUCES = FP32, FP16
"""Where the link alone decides their time, they take no turns, and a few steps will do."""
_FEWER_BYTES = 1.86
"""4 bits send so many times the bytes of 2 bits, if both have the same scales."""


@dataclass(frozen=True)
class Race:
    """Contenders on one task behind one link. Their runs count for the losses of the seed too."""

    task: str
    link: int
    seed: int
    contenders: tuple[Contender, ...]

    @property
    def mbit(self) -> int:
        return rivals.RATES[self.task][self.link]

    @property
    def title(self) -> str:
        return f"{jobs.TASKS[self.task].model} at {self.mbit} Mbit/s (link {self.link})"

    @property
    def all_reduces(self) -> list[Contender]:
        """The baselines that are timed apart from the race."""
        return [each for each in ALL_REDUCES if each not in self.contenders]

    def job(self, contender: Contender) -> Job:
        """Return the job that gives a contender's time.

        That of 2 bits has 4 bits, behind a link that is faster by the ratio of their bytes.
        """
        job = replace(contender.job(self.task, self.seed), mbit=self.mbit)
        if contender == ALONE:
            return replace(job, launcher="python")
        if contender in self.all_reduces:
            return replace(job, seed=rivals.LINKS.index(self.link), length=0.25 / self.link)
        if contender == rivals.TWO_BITS:
            mbit = round(_FEWER_BYTES * self.mbit)
            return replace(job, method=QUANTIZED.method, mbit=mbit, length=0.25)
        return job

    def run(self, cache: Path) -> list[Run]:
        """Run all its jobs, on idle cores."""
        found = jobs.run_in_turns([self.job(each) for each in self.contenders], cache)
        return [run | {"race": self.title} for run in found]

    def runs_in(self, runs: Sequence[Run]) -> dict[Contender, Run]:
        """Return each contender's run, or nothing unless all of them have taken part."""
        own = {Job.of(run): run for run in select(runs, race=self.title)}
        if any(self.job(each) not in own for each in self.contenders):
            return {}
        return {each: own[self.job(each)] for each in self.contenders}


RACES = (
    Race("gpt", link=10, seed=2, contenders=(*rivals.TUNED["gpt"], *rivals.OURS, ALONE)),
    Race("gpt", link=2, seed=1, contenders=(FP16, QUANTIZED, STREAMING, ESTIMATED, ALONE)),
)


def all_reduces() -> Iterator[Job]:
    """Short timed jobs in fp32 and fp16, behind the link of each race."""
    return (race.job(each) for race in RACES for each in race.all_reduces)
