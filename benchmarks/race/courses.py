"""The links behind which the contenders are timed, each in a whole job."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from benchmarks.common.store import Run
from benchmarks.race import tuning
from benchmarks.race.jobs import Job
from benchmarks.race.nodes import ALONE, AUTO, SPARSELOCO, TORCHFT
from benchmarks.race.task import STEPS

RIVALS = SPARSELOCO, TORCHFT
TIMED = AUTO, *RIVALS


@dataclass(frozen=True)
class Course:
    """Nodes behind a link; the fields are those of a `Job`."""

    nodes: int
    link: int
    round_trip: int = 0

    @property
    def title(self) -> str:
        nodes = f"{self.nodes} nodes, " if self.nodes > 2 else ""
        delay = f", round trip of {self.round_trip} ms" if self.round_trip else ""
        return f"{nodes}link {self.link}{delay}"

    @property
    def job_alone(self) -> Job:
        """A short job without a network, whose step sets the bandwidth and the unit of time."""
        return replace(tuning.ddp(self.nodes), method=ALONE, steps=STEPS[self.nodes] // 4)

    def methods(self, runs: Sequence[Run]) -> Sequence[str]:
        """Return the contenders. Outside of the headline, only the best rival meets `auto`."""
        if self in HEADLINE:
            return TIMED
        trials = [tuning.best_trial(rival, self.nodes, self.link, runs) for rival in RIVALS]
        return AUTO, min(trials, key=lambda run: tuning.least_time(run, self.link, runs))["method"]

    def job(self, method: str, seed: int, runs: Sequence[Run]) -> Job:
        """Return the job of a contender. A rival takes the settings of its best trial."""
        job = replace(tuning.ddp(self.nodes), method=AUTO)
        if method != AUTO:
            job = tuning.tuned(method, self.nodes, self.link, runs)
        return replace(job, seed=seed, link=self.link, round_trip=self.round_trip)

    def runs_of(self, method: str, runs: Sequence[Run]) -> list[Run]:
        """Return a contender's runs, one for each seed with which it has run."""
        seeds = sorted({run["seed"] for run in runs} - {tuning.SEED})
        return [run for seed in seeds if (run := self.job(method, seed, runs).run_in(runs))]


HEADLINE = tuple(Course(2, link) for link in (30, 100, 300, 1000))
COURSES = (*HEADLINE, Course(2, 100, round_trip=100), Course(4, 300))


def time_to_loss(run: Run, runs: Sequence[Run]) -> float:
    """Return the time that a job needs for DDP's loss, over that of a job without a network."""
    alone = STEPS[run["nodes"]] * run["step_alone"]
    return tuning.step_factor(run, runs) * run["seconds"] / alone
