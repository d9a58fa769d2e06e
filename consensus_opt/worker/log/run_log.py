"""The start line, the choices and the summary that rank 0 logs; they need no communication.

The log takes plain values, so that it serves a DDP hook as well as an optimizer. Each optimizer has
its own log. Optimizers that train at the same time share a summary. Under ``consensus-opt run``
(the *prefix*), so do optimizers that follow each other within one training.

The log counts records. A record describes one round, or one step of identical workers, and "round"
stands for both here.
"""

import logging
import math
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import cache
from multiprocessing.util import Finalize
from typing import Any, NamedTuple
from weakref import WeakSet

from torch import Tensor

from consensus_opt.advice import UNDER_PREFIX
from consensus_opt.log import LOG
from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import as_call
from consensus_opt.worker.log import summary
from consensus_opt.worker.log.byte_counts import ByteCounts
from consensus_opt.worker.log.job import JobDescription
from consensus_opt.worker.log.stragglers import Stragglers
from consensus_opt.worker.log.telemetry import RoundRecord
from consensus_opt.worker.log.wording import start_line

ADVICE = (
    "call eval() of the ConsensusOptimizer on all ranks before you evaluate or save, and its "
    "train() afterwards (under DeepSpeed, that optimizer is consensus_of(engine))"
)
_SPARSE_INTERVAL = 16
_JUDGED_ROUNDS = 100
"""The summary judges the distance by this many rounds, because that of one round is noisy."""
_NOT_STARTED = JobDescription(Method(), "", 0, 1, 1, None, False, None)
_CAUSES = (
    "The usual causes are a checkpoint that only some ranks have loaded, a learning rate or "
    "optimizer state that differs between ranks (also after join()), a step that only some ranks "
    "have skipped, and code that changes weights or averaged gradients differently on each rank. "
    "If none applies, suspect the hardware or this package, and run consensus-opt verify. "
    "Training goes on, but nothing pulls the workers together again."
)


class Difference(NamedTuple):
    """The step in which a check has found that workers differ, and sentences that say how."""

    step: int
    text: str


_LOGS: WeakSet[RunLog] = WeakSet()
_UNSUMMARIZED: dict[RunLog, None] = {}
"""The logs with steps that no summary has covered yet, as a set that keeps its order."""


def latest_logs(count: int) -> list[RunLog]:
    """Return the logs that have taken the latest steps, in the order in which they began."""
    by_last_step = sorted(_LOGS, key=lambda log: log._last_step, reverse=True)
    return sorted(by_last_step[:count], key=lambda log: log._began)


def begin_training() -> None:
    """Give the optimizers from now on a summary of their own: a framework begins a new training."""
    RunLog._present_training += 1
    _summarize_ended()


def summarize_all() -> None:
    """Print the summaries that are still due."""
    for logs in _by_summary():
        _summarize(logs)


@cache
def _summarize_at_exit(process: int) -> None:
    """Register the final summaries, once for each process id.

    A process that multiprocessing has forked has none of its parent's finalizers.
    """
    Finalize(None, summarize_all, exitpriority=1)


def _summarize_ended() -> None:
    """Print the summaries to which no optimizer can add any more."""
    for logs in _by_summary():
        if all(log._has_ended and log._training != RunLog._present_training for log in logs):
            _summarize(logs)


def _by_summary() -> list[list[RunLog]]:
    """Group the logs that share a summary. Each simulation has its own."""
    waiting = list(_UNSUMMARIZED)
    groups = [[log] for log in waiting if log._job.rank is None]
    of_trainings: dict[int | None, list[RunLog]] = {}
    for log in waiting:
        if log._job.rank is not None:
            of_trainings.setdefault(log._training, []).append(log)
    return [*groups, *_side_by_side(of_trainings.pop(None, [])), *of_trainings.values()]


def _side_by_side(logs: Iterable[RunLog]) -> list[list[RunLog]]:
    """Group the logs whose steps overlap in time, in the order in which they began."""
    groups: list[list[RunLog]] = []
    ended = -math.inf
    for log in sorted(logs, key=lambda log: log._began):
        if log._began > ended:
            groups.append([])
        groups[-1].append(log)
        ended = max(ended, log._last_step)
    return groups


def _summarize(logs: list[RunLog]) -> None:
    """Print the final summary of these logs; warn if there was no round or no mean model."""
    logs = [log for log in logs if log in _UNSUMMARIZED]  # a garbage collection may interrupt
    if not logs:
        return
    for log in logs:
        _UNSUMMARIZED.pop(log, None)
        log._read_checks()
    last = logs[-1]
    last._print(logging.INFO, _summary_of(logs, "ended"))
    if hasattr(sys, "last_value") and not hasattr(sys, "ps1"):  # the script has crashed
        return
    warnings = [*log._final_warnings() for log in logs if log is last or not log.is_muted]
    for text in dict.fromkeys(warnings):
        last._print(logging.WARNING, text)


def _summary_of(logs: list[RunLog], verb: str) -> str:
    stages = [[log._totals() for log in stage] for stage in _side_by_side(logs)]
    return "\nconsensus_opt: ".join(summary.lines(stages, verb))


class RunLog:
    """Totals of this process since its first step. It outlives the optimizer, and holds no tensor.

    Attributes:
        bytes: Counts what the worker sends, and what DDP would have sent.
        unread_checks: A function for each comparison of identical workers that is in flight, so
            that the summary can still report its result.
        missing_mean: Returns the final warning for a script that has not got the mean model.
            ``consensus-opt run`` sets it, because its user cannot follow the usual advice.
        is_muted: Whether the start line is held back. ``consensus-opt run`` sets it.
        saved_model: Returns the summary's sentence on the model that the script has saved.
            ``consensus-opt run`` sets it too.
    """

    _mean_formed_at = 0.0
    """When the mean model was last formed, by any optimizer.

    All logs share this time, because some models are never evaluated, like a GAN's discriminator.
    """
    _present_training = 0

    def __init__(self) -> None:
        # The job.
        self.start_note = ""  # what consensus-opt run adds to the start line
        self.is_muted = False
        self.bandwidth: float | None = None  # of a worker, in the latest probe of its link
        self.waits_since: float | None = None  # the monotonic time, while gradients are awaited
        self._trainer = ""
        self._job = _NOT_STARTED
        self._is_resumed = False
        self._training: int | None = None  # the number of the training, under the prefix
        self._has_ended = False
        # Changes of its method.
        self.methods: dict[str, int] = {}  # 1 for the present method, and 0 for earlier ones
        self.chosen: Method | None = None  # by auto()
        self.reason_for_change = ""  # if the next change is a fall back
        self._changed_at = 0.0
        self._news: dict[str, Any] = {}  # fields of the next record
        # Its progress.
        self._clock = 0
        self._steps = 0
        self._rounds = 0
        self._recorded_steps = 0
        self._last: RoundRecord | None = None
        self._measured: RoundRecord | None = None  # the last record with an estimated distance
        self._controlled: RoundRecord | None = None  # the last record with a target too
        self._over_target: deque[float] = deque(maxlen=_JUDGED_ROUNDS)  # distance / target
        self._stragglers = Stragglers()
        self.unread_checks: set[Callable[[], Difference | None]] = set()
        self._difference: Difference | None = None  # the first difference that was found
        self.missing_mean: Callable[[], str] | None = None
        self.saved_model: Callable[[], str] = str
        self.bytes = ByteCounts()
        # Times.
        self._started = 0.0  # by the wall clock; the others are by the monotonic one
        self._began = 0.0
        self._last_step = 0.0
        self._recorded_at = 0.0
        self._waited = 0.0
        self._waited_in_script = 0.0
        self._waited_for_others = 0.0  # for other optimizers' messages, since the last record
        self._computed = 0.0

    def start(
        self,
        job: JobDescription,
        trainer: str,
        *,
        dense_bytes: int = 0,
        is_resumed: bool = False,
    ) -> None:
        """Print the start line once.

        ``trainer`` is the class name of the optimizer, or of the DDP wrapper if the log serves a
        hook. ``dense_bytes`` is the size of this process's gradients, if all were dense; it is
        needed only if the records have no ``ddp_step_bytes``. ``is_resumed`` tells whether there
        were rounds before this start.
        """
        self._job = job
        self.bytes.set_sizes(job, dense_bytes)
        if self._began:
            return
        self._began = time.monotonic()
        self._started = time.time()
        self._recorded_at = self._began
        _LOGS.add(self)
        if UNDER_PREFIX.is_set() and job.rank is not None:
            self._training = self._present_training
            _summarize_at_exit(os.getpid())
        self._is_resumed = is_resumed
        self._follow(job)
        self._trainer = trainer
        sentences = [start_line(job), self.start_note]
        if not self.is_muted:
            self._print(logging.INFO, " ".join(filter(None, sentences)))

    def add_note(self, note: str) -> None:
        """Add a sentence to the start line, or log it at debug level if the log has started."""
        self.start_note = f"{self.start_note} {note}".strip()
        if self._began:
            self._print(logging.DEBUG, note)

    def _follow(self, job: JobDescription) -> None:
        self._job = job
        self.methods = dict.fromkeys(self.methods, 0) | {self._name_method(): 1}

    def _name_method(self) -> str:
        return (self.chosen or self._job.method).name

    def change_method(self, job: JobDescription, clock: int) -> None:
        """Go on with the method of ``job``, and announce the change if training has begun.

        The totals are kept, and the old method's measurements are forgotten.
        """
        self.chosen = None
        self._news["new_method"] = as_call(job.method)
        if not self._began:
            return
        self._follow(job)
        self._changed_at = time.monotonic()
        self._is_resumed = True
        self._last = None
        self._forget_distance()
        self.bytes.change_method()
        because = self.reason_for_change and f", because {self.reason_for_change}"
        self.reason_for_change = ""
        text = f"After step {clock}, training goes on with {as_call(job.method)}{because}."
        self._print(logging.WARNING if because else logging.INFO, text)

    def _forget_distance(self) -> None:
        self._measured = None
        self._controlled = None
        self._over_target.clear()

    def note_choice(self, method: Method, line: str) -> None:
        """Take note of a choice of ``auto()``, which ``line`` explains.

        The line is printed if the chosen method is a new one. The next record always gets it.
        """
        self._news["decision"] = line
        if method == self.chosen:
            return
        self.chosen = method
        self._news["new_method"] = as_call(method)
        self._forget_distance()
        if self._began:
            self._follow(self._job)
            self._print(logging.INFO, line)
        else:
            self.add_note(line)

    def probing(self) -> AbstractContextManager[None]:
        """Return a block whose messages count as a measurement of the link."""
        return self.bytes.probing(self._job)

    def set_rank(self, job: JobDescription) -> None:
        """Take the job's description, whose rank decides whether this process prints."""
        self._job = job

    def read_check(self, find_difference: Callable[[], Difference | None]) -> None:
        """Read one of the ``unread_checks``, and warn if it is the first to find a difference."""
        self.unread_checks.discard(find_difference)
        if self._difference is not None:
            return
        self._difference = find_difference()
        if self._difference is not None:
            text = f"The workers are not identical. {self._difference.text} {_CAUSES}"
            self._print(logging.WARNING, text)

    def note_gradients(self, parameters: Callable[[], Iterable[Tensor]]) -> None:
        """Measure the sparse gradients every few steps, for the estimate of DDP's bytes."""
        if self._steps % _SPARSE_INTERVAL == 0:
            self.bytes.measure_sparse(parameters)

    def count_step(self, clock: int) -> None:
        """Count a step, its bytes and those that DDP would have sent."""
        self._steps += 1
        self._clock = clock
        self._last_step = time.monotonic()
        if self._began:
            _UNSUMMARIZED[self] = None
        self.bytes.count_step(self._job)

    def add(
        self,
        record: RoundRecord,
        job: JobDescription,
        idle_seconds: float,
        *,
        dense_bytes: int = 0,
        are_averaged: bool | None = None,
        is_by_time: bool = False,
    ) -> RoundRecord:
        """Count a round, and return its record with the job's facts, the times and DDP's bytes.

        ``idle_seconds`` is the time spent waiting for this optimizer's messages, whereas
        ``record.idle_seconds`` comes in as the time spent in the script's own collective calls.
        ``dense_bytes`` is as for :meth:`start`. ``are_averaged`` tells whether the workers'
        gradients were seen to be equal, and is None if that is unknown. ``is_by_time`` tells that
        slow workers skip steps (``optimizer.steps(by_time=...)``), so nobody waits for them.
        """
        self._job = job
        self._rounds += 1
        self.bytes.count_round(record, job, dense_bytes)
        in_script = record.idle_seconds or 0.0
        idle_seconds = self._count_waits(idle_seconds, in_script)
        self._last = record
        self._last_step = time.monotonic()
        if record.distance_source == "sketch":
            self._measured = record
        if record.distance is not None and record.target:
            self._over_target.append(record.distance / record.target)
        if record.distance is not None and record.target is not None:
            self._controlled = record
        record = replace(
            record,
            method=self._name_method(),
            rank=job.rank,
            workers=job.workers,
            ranks_per_worker=job.ranks_per_worker,
            total_steps=job.total_steps,
            ddp_step_bytes=self.bytes.by_ddp_in_step,
            seconds=self._last_step - self._recorded_at,
            idle_seconds=idle_seconds,
            script_seconds=in_script,
            time=self._started + (self._last_step - self._began),  # it never runs backward
            started=self._started,
            gradient_bytes=self.bytes.take_for_gradients(are_averaged),
            **self._news,
        )
        self._news = {}
        self._note_times(record, is_by_time)
        self._recorded_at = self._last_step
        return record

    def _count_waits(self, for_messages: float, in_script: float) -> float:
        """Return all waiting of this process since the last record, also for other optimizers."""
        if self._job.rank is not None:
            for other in list(_UNSUMMARIZED):
                if other is not self and other._job.rank is not None:
                    other._waited_for_others += for_messages
        waited = for_messages + in_script + self._waited_for_others
        self._waited_for_others = 0.0
        self._waited += waited
        self._waited_in_script += in_script
        return waited

    def _share_of_time(self, seconds: float) -> float:
        """Divide by the time that the records cover, as ``consensus-opt report`` does."""
        recorded = self._recorded_at - self._began
        return min(1.0, seconds / recorded) if recorded > 0 else 0.0

    def _note_times(self, record: RoundRecord, is_by_time: bool) -> None:
        steps = self._steps - self._recorded_steps
        self._recorded_steps = self._steps
        without_waits = max(0.0, (record.seconds or 0.0) - (record.idle_seconds or 0.0))
        self._computed += steps * record.slowest_step if record.slowest_step else without_waits
        worker, fastest, slowest = record.slowest_rank, record.fastest_step, record.slowest_step
        if worker is not None and fastest and slowest and not is_by_time:
            text = self._stragglers.add(worker, self._job.ranks_per_worker, fastest, slowest, steps)
            self._print(logging.WARNING, text)

    def _sent(self) -> summary.Sent:
        if latest_logs(1) == [self]:
            self.bytes.count_since_last_step(self._job)
        return self.bytes.of_worker(self._job.ranks_per_worker)

    def figures(self) -> dict[str, float]:
        """Return what ``ConsensusOptimizer.summary`` describes."""
        found: dict[str, float | None] = {
            "rounds": self._rounds,
            "bytes_sent": self.bytes.in_rounds + self.bytes.for_gradients,
            "link_bytes": self._sent().total,
            "gradient_bytes": self.bytes.for_gradients or None,
            "ddp_bytes": self.bytes.by_ddp,
            "wait_share": self._share_of_time(self._waited),
        }
        if self._measured is not None:
            found |= {"distance": self._measured.distance, "target": self._measured.target}
        if (last := self._last) is not None:
            found |= {"bits": last.bits, "quantization_error": last.quantization_error}
            if last.radius is not None:
                target = last.push / last.pull if last.pull else 0.0
                found |= {"push": last.push, "radius": last.radius, "target_radius": target}
        if self._difference is not None:
            found["differed_at_step"] = self._difference.step
        return {name: value for name, value in found.items() if value is not None}

    @property
    def has_formed_mean(self) -> bool:
        """Whether the mean model has been formed since the first step of this method."""
        return self._mean_formed_at >= max(self._began, self._changed_at)

    @property
    def are_workers_equal(self) -> bool:
        """Whether the method or an exact average in the last step has left the workers equal."""
        last = self._last
        is_exact = last is not None and (last.distance_source, last.step) == ("exact", self._clock)
        method = self._job.method
        return method.keeps_workers_identical or (is_exact and not method.mix_first)

    def note_mean_model(self) -> None:
        """Note that the mean model was formed, and log the summary so far at debug level."""
        RunLog._mean_formed_at = time.monotonic()
        if self._steps and LOG.isEnabledFor(logging.DEBUG):
            self._print(logging.DEBUG, _summary_of(self._with_companions(), "is"))

    def _with_companions(self) -> list[RunLog]:
        """Return all logs that share a summary with this log, including this log."""
        return next((logs for logs in _by_summary() if self in logs), [self])

    def _read_checks(self) -> None:
        for check in list(self.unread_checks):
            self.read_check(check)

    def finish(self) -> None:
        """Take note that no step follows, and print the summary unless others may add to it."""
        self._read_checks()
        self._has_ended = True
        _summarize_ended()

    def summarize(self) -> None:
        """Print the final summary now, unless no step has come since the last one."""
        self._read_checks()
        _summarize(self._with_companions())

    def _totals(self) -> summary.Totals:
        method = self._job.method
        measured = summary.measurement(self.figures())
        limit = None
        if (controlled := self._controlled) is not None:
            limit = controlled.limit
            if self._measured is not None and self._measured.target is None:
                figures = controlled.step, controlled.distance or 0.0, controlled.target or 0.0
                measured += f" {summary.end_of_control(*figures)}"
        is_auto = method.auto is not None
        return summary.Totals(
            trainer=self._trainer,
            dense_bytes=self.bytes.dense,
            method=f"{as_call(self.chosen)}, chosen by auto()" if self.chosen else as_call(method),
            is_auto=is_auto,
            measured=measured,
            advice="" if is_auto else summary.advice_on_distance(self._over_target, limit),
            model=self._name_model(),
            have_differed=self._difference is not None,
            clock=self._clock,
            steps=self._steps,
            began=self._began,
            ended=self._last_step,
            computed=self._computed + (self._last_step - self._recorded_at),
            wait_share=self._share_of_time(self._waited),
            script_share=self._share_of_time(self._waited_in_script),
            straggling=self._stragglers.cost,
            bandwidth=self.bandwidth or (self._last.bandwidth if self._last else None),
            sent=self._sent(),
        )

    def _name_model(self) -> str:
        if self._difference is not None:
            return f"The workers should be identical, and are not. {self._difference.text}"
        if saved := self.saved_model():
            return saved
        if self.are_workers_equal:
            return "All workers ended with the same model, so any of them may save it."
        if self.has_formed_mean:
            return "The workers' mean was formed; what was saved without it is one worker's model."
        return "The workers' models differ, and what was saved is one of them."

    def _final_warnings(self) -> Iterator[str]:
        if self._job.workers == 1:
            return
        if self._last is None and not self._is_resumed:
            yield (
                f"no round came in {self._steps} steps, so each worker trained alone; choose a "
                "shorter period"
            )
        if self.missing_mean is not None:
            yield self.missing_mean()
        elif not (self.has_formed_mean or self.are_workers_equal):
            yield (
                "the mean model was never formed, so what this run evaluated or saved is one "
                f"worker's model; {ADVICE}"
            )

    def _print(self, level: int, text: str) -> None:
        if text and self._job.is_rank_0:
            LOG.log(level, "consensus_opt: %s", text)
