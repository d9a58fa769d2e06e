"""Timed jobs of the tuned rivals and our methods, which take turns on the cores."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain
from operator import itemgetter
from pathlib import Path

from benchmarks.common.report import grouped
from benchmarks.common.store import Run, select
from benchmarks.real_size import jobs
from benchmarks.real_size.jobs import TASKS, Job
from benchmarks.real_size.rivals import (
    ESTIMATED,
    FP16,
    FP32,
    QUANTIZED,
    STREAMING,
    TUNED,
    TWO_BITS,
    Contender,
)

ALONE = Contender(jobs.NO_NETWORK, jobs.NO_NETWORK)
ALL_REDUCES = FP32, FP16
Heat = tuple[Contender, ...]


@dataclass(frozen=True)
class Race:
    """Contenders on one task behind one link. Whole jobs count for the losses of the seed too.

    Attributes:
        heats: The groups of contenders that fit into memory together, and take turns.
        extrapolated: Contenders whose time the link alone decides. They run a few steps, apart.
    """

    task: str
    launcher: str
    mbit: float
    seed: int
    heats: Sequence[Heat]
    extrapolated: Sequence[Contender] = ()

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
            length=0.025 if is_short else contender.length,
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
