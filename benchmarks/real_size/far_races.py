"""The races behind far links. Their settings and their bandwidths follow from stored runs."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain

from benchmarks import network
from benchmarks.common.store import Run
from benchmarks.real_size import far_rivals, jobs, measures
from benchmarks.real_size.jobs import FOUR_NODES, TASKS, Job
from benchmarks.real_size.races import ALONE, Heat, Race
from benchmarks.real_size.rivals import FP16, FP32, TUNING_SEED, Contender
from benchmarks.real_size.studies import run_of

SEEDS = 0, 1
_BLOCKING = jobs.SPARSELOCO, "PowerSGD"
_EXTRAPOLATED = "PowerSGD", "fp16"
_LONGEST = 2
"""No contender takes more than this multiple of the task's steps."""
_IN_MEMORY = {"gpt": 16, FOUR_NODES: 8, "resnet": 4, "vit": 2}
"""For each task, the number of jobs that fit into 24 GB together."""


@dataclass(frozen=True, kw_only=True)
class FarRace(Race):
    """A race on one seed. Further jobs, which are not timed, give the losses of another."""

    course: Course

    @property
    def title(self) -> str:
        return self.course.title

    def job(self, contender: Contender) -> Job:
        return replace(super().job(contender), round_trip=self.course.round_trip)

    def loss_job(self, contender: Contender, seed: int) -> Job:
        """Return the job that gives a loss. Only our methods adapt to the link, and need it."""
        if contender in far_rivals.OURS:
            return replace(self.job(contender), seed=seed)
        return (FP32 if contender == FP16 else contender).job(self.task, seed)

    @property
    def contenders(self) -> list[Contender]:
        """All but the job without a network."""
        return [each for each in chain(self.apart, *self.heats, self.extrapolated) if each != ALONE]

    def loss_jobs(self) -> list[Job]:
        return [self.loss_job(each, seed) for seed in SEEDS for each in self.contenders]


@dataclass(frozen=True)
class Course:
    """A task behind a link.

    Attributes:
        link: The time of an fp32 all-reduce between two nodes, in steps without a network.
        round_trip: In milliseconds.
    """

    task: str
    link: int
    round_trip: int = 0

    @property
    def title(self) -> str:
        delay = f", round trip of {self.round_trip} ms" if self.round_trip else ""
        return f"{TASKS[self.task].model}, link {self.link}{delay}"

    @property
    def pace(self) -> Job:
        """The short job without a network whose step sets the bandwidths on a processor."""
        nodes = TASKS[self.task].nodes
        return Job(self.task, "python", jobs.NO_NETWORK, TUNING_SEED, nodes, length=0.25)

    def contenders(self, runs: Sequence[Run]) -> Heat:
        """Return the contenders, or none unless all trials have run.

        The GPT on two nodes meets all rivals. The other tasks meet the one with the best trial.
        """
        best = [self.best(runs, tried) for tried in far_rivals.TRIALS[self.task]]
        if not all(best):
            return ()
        if self.task != "gpt":
            return ALONE, far_rivals.LOW_RANK, self._stretched(runs, self.best(runs, best))
        return ALONE, far_rivals.LOW_RANK, *(self._stretched(runs, each) for each in best), FP16

    def races(self, runs: Sequence[Run]) -> dict[str, FarRace]:
        """Return the race for each processor whose pace is known.

        The link alone decides the steps of PowerSGD and fp16, so a few of them are enough.
        """
        contenders = self.contenders(runs)
        short = [each for each in contenders if each.method in _EXTRAPOLATED]
        whole = tuple(each for each in contenders if each not in short)
        size = _IN_MEMORY[self.task]
        heats = [whole[first : first + size] for first in range(0, len(whole), size)]
        apart = [far_rivals.AUTO] if self.task == "gpt" and not self.round_trip else []
        return {
            run["processor"]: FarRace(
                self.task, "torchrun", self._mbit(run), SEEDS[0], heats, short, apart, course=self
            )
            for run in runs
            if heats and Job.of(run) == self.pace
        }

    def timed(self, runs: Sequence[Run]) -> measures.Timed | None:
        """Return the race with its runs, if some processor has completed it."""
        return next(measures.timed(runs, [*self.races(runs).values()]), None)

    def best(self, runs: Sequence[Run], tried: Sequence[Contender]) -> Contender | None:
        """Return the trial that should reach fp32's loss first, unless some have not run."""
        if not all(run_of(each.job(self.task, TUNING_SEED), runs) for each in tried):
            return None
        return min(tried, key=lambda each: self._steps(runs, each) * self._step(runs, each))

    def _stretched(self, runs: Sequence[Run], best: Contender) -> Contender:
        """Return a trial with about the steps that it needs for fp32's loss."""
        length = min(max(self._steps(runs, best), 1), _LONGEST)
        if self.round_trip and best.method == "PowerSGD":  # each bucket takes three all-reduces
            best = replace(best, flags=f"{best.flags} --buckets 1")
        return best.longer(round(20 * length) / 20)

    def _steps(self, runs: Sequence[Run], trial: Contender) -> float:
        """Return the steps that a trial needs for fp32's loss, as a multiple of the task's."""
        difference = measures.trial_difference(runs, self.task, trial)
        return measures.step_factor(runs, jobs.on_two_nodes(self.task), difference)

    def _step(self, runs: Sequence[Run], trial: Contender) -> float:
        """Estimate a trial's step from its bytes, as a multiple of a step without a network."""
        run = run_of(trial.job(self.task, TUNING_SEED), runs)
        on_link = self.link * share_of_bytes(run, self.task)
        return 1 + on_link if trial.method in _BLOCKING else max(1, on_link)

    def _mbit(self, pace: Run) -> float:
        seconds = self.link * measures.step_seconds(pace)
        bandwidth = network.bandwidth_for(4 * TASKS[self.task].parameters, seconds)
        return round(8 * bandwidth / 1e6, 2)


def share_of_bytes(run: Run, task: str) -> float:
    """Return the bytes that a node is charged for in a step, as a share of the model in fp32.

    PowerSGD's trials on two nodes stand for those on more, where an all-reduce sends more.
    """
    job = Job.of(run)
    more = (1 - 1 / TASKS[task].nodes) / (1 - 1 / job.nodes)
    return more * run["sent"] / job.credit / job.steps / (4 * TASKS[task].parameters)


_GPT_LINKS = (30, 0), (100, 0), (300, 0), (100, 100)
COURSES = (
    *(Course(task, *link) for task in ("gpt", FOUR_NODES) for link in _GPT_LINKS),
    Course("resnet", 100),
    Course("vit", 100),
)
