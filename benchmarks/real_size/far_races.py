"""The races behind far links. Their settings and their bandwidths follow from stored runs.

`auto` times its own steps, and would count another job's turn as one of them. So each job has the
cores to itself, and runs once with each seed. `auto` runs whole jobs. A rival's steps take the same
time throughout a training, and its loss does not depend on the link. So a shorter job gives its
time, and a whole one on a fast link its loss.

A time counts only relative to that of a job without a network on the same processor. So the
contenders of a race may run on different computers.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

from benchmarks import network
from benchmarks.common.store import Run, select
from benchmarks.real_size import far_rivals, jobs, measures
from benchmarks.real_size.far_rivals import AUTO
from benchmarks.real_size.jobs import FOUR_NODES, TASKS, Job
from benchmarks.real_size.rivals import FP16, FP32, TUNING_SEED, Contender
from benchmarks.real_size.studies import exact_run_of, run_of

SEEDS = 0, 1
LINK_BOUND = "PowerSGD", "fp16"
"""The link alone decides the steps of these methods, so a few of them are enough."""
_SHORT = 1 / 3
"""With this length, the last three epochs have a whole number of rounds, or nearly so."""
_TIMED_LENGTHS = {jobs.SPARSELOCO: _SHORT, jobs.TORCHFT: _SHORT} | dict.fromkeys(LINK_BOUND, 0.025)
_BLOCKING = jobs.SPARSELOCO, "PowerSGD"
_LONGEST = 2
"""No contender takes more than this multiple of the task's steps."""


@dataclass(frozen=True)
class FarRace:
    """The contenders of a course on one processor, and its runs without a network there."""

    course: Course
    contenders: Sequence[Contender]
    alone: Sequence[Run]

    @property
    def step_seconds(self) -> float:
        """The time of a step without a network."""
        return fmean(map(measures.step_seconds, self.alone))

    @property
    def seconds(self) -> float:
        """The time of a whole job without a network."""
        steps = FP32.job(self.course.task, SEEDS[0]).steps
        return fmean(measures.job_seconds(run, run, steps) for run in self.alone)

    @property
    def mbit(self) -> float:
        """The rate of the link in Mbit/s."""
        size = 4 * TASKS[self.course.task].parameters
        bandwidth = network.bandwidth_for(size, self.course.link * self.step_seconds)
        return round(8 * bandwidth / 1e6, 2)

    def job(self, contender: Contender, seed: int) -> Job:
        """Return the job that gives a contender's time."""
        task = self.course.task
        return Job(
            task,
            "torchrun",
            contender.method,
            seed,
            TASKS[task].nodes,
            self.mbit,
            contender.flags,
            _TIMED_LENGTHS.get(contender.method, contender.length),
            self.course.round_trip,
            contender.prefix,
        )

    def loss_job(self, contender: Contender, seed: int) -> Job:
        """Return the job that gives its loss, which is the timed one if that is whole."""
        if contender.prefix:
            return self.job(contender, seed)
        return (FP32 if contender == FP16 else contender).job(self.course.task, seed)

    def jobs(self, without: Sequence[Contender] = ()) -> list[Job]:
        """Return the jobs of all other contenders. Those that are compared follow each other."""
        contenders = [each for each in self.contenders if each not in without]
        pairs = [(contender, seed) for seed in SEEDS for contender in contenders]
        timed = [self.job(*pair) for pair in pairs]
        return list(dict.fromkeys([*timed, *(self.loss_job(*pair) for pair in pairs)]))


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
    def is_headline(self) -> bool:
        """Whether all rivals take part. In the other courses, only the one with the best trial."""
        return self.task == "gpt" and not self.round_trip

    @property
    def jobs_alone(self) -> list[Job]:
        """The jobs without a network, whose step sets the bandwidth. Those on images are short."""
        task = TASKS[self.task]
        length = _SHORT if task.recipe else 1
        return [
            Job(self.task, "python", jobs.NO_NETWORK, seed, task.nodes, length=length)
            for seed in SEEDS
        ]

    def contenders(self, runs: Sequence[Run]) -> list[Contender]:
        """Return the contenders, or none unless all trials have run."""
        best = [self.best(runs, tried) for tried in far_rivals.TRIALS[self.task]]
        if not all(best):
            return []
        if self.is_headline:
            return [AUTO, *(self._stretched(runs, each) for each in best), FP16]
        if self.round_trip:  # the trials do not show it, and SparseLoCo sends the fewest messages
            return [AUTO, self._stretched(runs, best[0])]
        return [AUTO, self._stretched(runs, self.best(runs, best))]

    def race(self, runs: Sequence[Run], processor: str) -> FarRace | None:
        """Return the race, once the trials and a processor's jobs without a network have run."""
        contenders = self.contenders(runs)
        own = select(runs, processor=processor)
        alone = [run for job in self.jobs_alone if (run := exact_run_of(job, own))]
        if not contenders or len(alone) < len(SEEDS):
            return None
        return FarRace(self, contenders, alone)

    def races(self, runs: Sequence[Run]) -> list[FarRace]:
        """Return the race of each processor that has one."""
        processors = dict.fromkeys(run["processor"] for run in runs if "processor" in run)
        return [race for each in processors if (race := self.race(runs, each))]

    def best(self, runs: Sequence[Run], tried: Sequence[Contender]) -> Contender | None:
        """Return the trial that should reach fp32's loss first, unless some have not run."""
        if not all(run_of(each.job(self.task, TUNING_SEED), runs) for each in tried):
            return None
        return min(tried, key=lambda each: self._steps(runs, each) * self._step(runs, each))

    def _stretched(self, runs: Sequence[Run], best: Contender) -> Contender:
        """Return a trial with about the steps that it needs for fp32's loss."""
        length = min(max(self._steps(runs, best), 1), _LONGEST)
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


def share_of_bytes(run: Run, task: str) -> float:
    """Return the bytes that a node is charged for in a step, as a share of the model in fp32.

    PowerSGD's trials on two nodes stand for those on more, where an all-reduce sends more.
    """
    job = Job.of(run)
    more = (1 - 1 / TASKS[task].nodes) / (1 - 1 / job.nodes)
    return more * run["sent"] / job.credit / job.steps / (4 * TASKS[task].parameters)


COURSES = (
    *(Course("gpt", link) for link in (30, 100, 300, 1000)),
    Course("gpt", 100, round_trip=100),
    Course(FOUR_NODES, 300),
    Course("vit", 100),
)
