"""The start line and the summary that rank 0 logs; they need no communication.

The log takes plain values, so that it serves a DDP hook as well as an optimizer.
"""

from __future__ import annotations

import logging
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple

from torch import Tensor

from consensus_opt._log import LOG as LOG
from consensus_opt.rounds.monitoring import gradient_sample
from consensus_opt.rounds.monitoring._job import JobDescription
from consensus_opt.rounds.monitoring._rescaled import Rescaled
from consensus_opt.rounds.monitoring._wording import Summary, named, start_line
from consensus_opt.rounds.monitoring.telemetry import RoundRecord

ADVICE = (
    "call eval() of the ConsensusOptimizer on all ranks before you evaluate or save, and its "
    "train() afterwards (under DeepSpeed, that optimizer is consensus_of(engine))"
)
_SPARSE_INTERVAL = 16
_JUDGED_ROUNDS = 100
"""The summary judges the distance by this many rounds, because that of one round is noisy."""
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


class RunLog:
    """Totals of this process since its first step. It outlives the optimizer, and holds no tensor.

    ``bytes_sent`` counts the payload of all rounds. ``unread_checks`` has a function for each
    comparison of identical workers that is in flight, so that the summary can still report it.
    ``missing_mean`` returns the final warning if the script has not got the mean model.
    ``consensus-opt run`` sets it, because its user cannot follow the usual advice.
    It also sets ``is_muted``, which holds back the start line and the summary.
    """

    _mean_formed_at = 0.0
    """All optimizers share this time, because a GAN's discriminator is never evaluated."""

    def __init__(self) -> None:
        # The job.
        self.start_note = ""  # what consensus-opt run adds to the start line
        self.is_muted = False
        self._trainer = ""
        self._total_steps_example = ""
        self._workers = 0
        self._ranks_per_node = 1
        self._is_rank_0 = False
        self._is_resumed = False
        self._are_identical = False
        self._gradient_bits: int | None = None
        self._mixes_first = False
        self._awaits_push = False
        # Changes of its method.
        self.change_bytes = 0  # of the averages that have made the workers identical
        self.reason_for_change = ""  # if the next change is a fall back
        self._changes = 0
        self._changed_at = 0.0
        self._new_method: str | None = None  # for the next record
        self._decision: str | None = None  # the same
        self._choices: list[str] = []  # of auto(), each with its step
        # Its progress.
        self._first_clock = 0
        self._clock = 0
        self._steps = 0
        self._rounds = 0
        self._exchanges = 0
        self._finished_at = 0
        self._last: RoundRecord | None = None
        self._measured: RoundRecord | None = None  # the last record with an estimated distance
        self._over_target: deque[float] = deque(maxlen=_JUDGED_ROUNDS)  # distance / target
        self.rescaled = Rescaled()
        self.unread_checks: set[Callable[[], Difference | None]] = set()
        self._difference: Difference | None = None  # the first one
        self.missing_mean: Callable[[], str] | None = None
        self.mean_advice = ADVICE  # how the user gets the mean model
        # Bytes.
        self.bytes_sent = 0
        self._ddp_bytes = 0
        self._ddp_step_bytes = 0
        self._sparse = 0  # of this process's sparse gradients
        self._sparse_as_dense = 0
        # Gradients that the script averages beside the rounds.
        self._are_averaged = False
        self._gradient_bytes = 0
        self._recorded_gradient_bytes = 0
        self._local_ddp_bytes = 0  # DDP's bytes in the steps whose gradients were seen to differ
        # What only consensus-opt run counts.
        self.final_average_bytes = 0
        self._ddp_gradient_bytes = 0
        self._ddp_first_step_bytes = 0  # the part of these that was sent before the first update
        self._ddp_broadcast_bytes = 0
        # Times.
        self._started = 0.0  # by the wall clock; the others are by the monotonic one
        self._began = 0.0
        self._last_step = 0.0
        self._recorded_at = 0.0
        self._waited = 0.0

    def start(
        self,
        job: JobDescription,
        trainer: str,
        clock: int,
        *,
        advice: str = "",
        dense_bytes: int = 0,
        is_resumed: bool = False,
        total_steps_example: str = "",
    ) -> None:
        """Print the start line, once.

        Args:
            job: The method and the ranks.
            trainer: The name of the optimizer's class, or under a hook that of the DDP.
            clock: The number of steps before this start.
            advice: A sentence to append to the line.
            dense_bytes: The size of this process's gradients, if all were dense. It is needed only
                if the records have no ``ddp_step_bytes``.
            is_resumed: Whether there were rounds before this start.
            total_steps_example: How the user sets ``total_steps``, for the warning of DPPF.
        """
        self._update_sizes(job, dense_bytes)
        if self._began:
            return
        self._began = time.monotonic()
        self._started = time.time()
        self._recorded_at = self._began
        self._first_clock = clock
        self._is_resumed = is_resumed
        self._follow(job)
        self._total_steps_example = total_steps_example
        self._trainer = trainer
        sentences = [start_line(job), self.start_note, advice]
        if not self.is_muted:
            self._print(logging.INFO, " ".join(filter(None, sentences)))

    def _follow(self, job: JobDescription) -> None:
        self._awaits_push = job.method.pushes and job.total_steps is None
        self._mixes_first = job.method.mix_first
        self._are_identical = job.method.keeps_workers_identical
        self._gradient_bits = job.method.gradient_bits

    def change_method(self, job: JobDescription, clock: int) -> None:
        """Keep the totals, and forget the old method's measurements; say so if training runs."""
        self._new_method = named(job.method)
        if not self._began:
            return
        self._follow(job)
        self._changes += 1
        self._changed_at = time.monotonic()
        self._is_resumed = True
        self._last = None
        self._measured = None
        self._over_target.clear()
        self._are_averaged = False
        self._local_ddp_bytes = self._ddp_bytes - self._gradient_bytes
        if job.method.auto is None or job.method.auto.decision is None:  # else it has its line
            because = self.reason_for_change and f", because {self.reason_for_change}"
            self.reason_for_change = ""
            text = f"After step {clock}, training goes on with {self._new_method}{because}."
            self._print(logging.WARNING if because else logging.INFO, text)

    def note_decision(self, line: str, choice: str = "") -> None:
        """Print a line of ``auto()``; the next record gets it, and the summary the ``choice``."""
        self._print(logging.INFO, line)
        self._decision = line
        if choice:
            self._choices.append(choice)

    @property
    def waited(self) -> float:
        """The seconds that this process has lost to waiting for communication."""
        return self._waited

    def set_rank(self, job: JobDescription) -> None:
        """Decide whether this process prints."""
        self._is_rank_0 = job.is_rank_0

    def read_check(self, find_difference: Callable[[], Difference | None]) -> None:
        """Read one of the ``unread_checks``, and warn if it is the first to find a difference."""
        self.unread_checks.discard(find_difference)
        if self._difference is not None:
            return
        self._difference = find_difference()
        if self._difference is not None:
            text = f"The workers are not identical. {self._difference.text} {_CAUSES}"
            self._print(logging.WARNING, text)

    def _update_sizes(self, job: JobDescription, dense_bytes: int) -> None:
        """Update the number of workers, and the bytes that DDP would send in a step."""
        n = job.workers
        self._workers = n
        self._ranks_per_node = job.ranks_per_node
        self.set_rank(job)
        dense = dense_bytes - self._sparse_as_dense
        self._ddp_step_bytes = (n - 1) * (2 * dense + n * self._sparse) // (n * job.ranks_per_node)

    def note_gradients(self, parameters: Callable[[], Iterable[Tensor]]) -> None:
        """Measure sparse gradients in every few steps: DDP all-gathers their indices and values."""
        if self._steps % _SPARSE_INTERVAL == 0:
            found = [p for p in parameters() if p.grad is not None and p.grad.is_sparse]
            merged = [p.grad.coalesce() for p in found if p.grad is not None]
            self._sparse = sum(each.indices().nbytes + each.values().nbytes for each in merged)
            self._sparse_as_dense = sum(p.nbytes for p in found)

    def count_step(self, clock: int) -> None:
        """Count a step, and the bytes that DDP would have sent in it."""
        self._steps += 1
        self._clock = clock
        self._last_step = time.monotonic()
        self._ddp_bytes += self._ddp_step_bytes
        if self._are_averaged:
            self._gradient_bytes += self._ddp_step_bytes

    def count_ddp(self, gradient_bytes: int, broadcast_bytes: int) -> None:
        """Count what DDP itself has sent between the workers."""
        self._ddp_gradient_bytes += gradient_bytes
        self._ddp_broadcast_bytes += broadcast_bytes
        if not self._steps:
            self._ddp_first_step_bytes += gradient_bytes

    @property
    def _averaged_bytes(self) -> int:
        """The bytes of averaged gradients; those that were inferred include the counted ones."""
        counted = self._ddp_gradient_bytes // self._ranks_per_node  # a ring leaves each node once
        return max(self._gradient_bytes, counted)

    def _count_gradients(self, are_averaged: bool | None) -> int:
        """Return the bytes of averaged gradients since the last record, at DDP's size.

        Steps since the last sample that differed count as averaged, so no saving is overstated.
        """
        self._are_averaged = bool(are_averaged)
        if are_averaged:
            self._gradient_bytes = self._ddp_bytes - self._local_ddp_bytes
        elif are_averaged is not None:
            unseen = (gradient_sample.INTERVAL + 1) * self._ddp_step_bytes
            local = self._ddp_bytes - self._gradient_bytes - unseen
            self._local_ddp_bytes = max(self._local_ddp_bytes, local)
        new = self._averaged_bytes - self._recorded_gradient_bytes
        self._recorded_gradient_bytes = self._averaged_bytes
        return new

    def add(
        self,
        record: RoundRecord,
        job: JobDescription,
        idle_seconds: float,
        *,
        dense_bytes: int = 0,
        are_averaged: bool | None = None,
    ) -> RoundRecord:
        """Count a round, and return its record with the job's facts, the times and DDP's bytes.

        ``dense_bytes`` is as for :meth:`start`. ``are_averaged`` tells whether the script was seen
        to average its gradients itself, and is None if that is unknown.
        """
        counted = self._ddp_step_bytes
        self._update_sizes(job, dense_bytes)
        if record.ddp_step_bytes is not None:
            # DDP's hook has counted all backward passes, where count_step() has assumed one.
            self._ddp_step_bytes = record.ddp_step_bytes
            self._ddp_bytes += record.ddp_step_bytes - counted
        self._rounds += 1
        self._exchanges += record.exchanges
        self.bytes_sent += record.bytes_sent
        self._waited += idle_seconds
        self._last = record
        self._last_step = time.monotonic()
        if record.distance_source == "sketch":
            self._measured = record
        if record.distance is not None and record.target:
            self._over_target.append(record.distance / record.target)
        self._awaits_push &= not record.pushed
        record = replace(
            record,
            method=job.method.name,
            rank=job.rank,
            workers=job.workers,
            ranks_per_worker=job.ranks_per_worker,
            total_steps=job.total_steps,
            ddp_step_bytes=self._ddp_step_bytes,
            seconds=self._last_step - self._recorded_at,
            idle_seconds=idle_seconds,
            time=self._started + (self._last_step - self._began),  # it never runs backward
            started=self._started,
            gradient_bytes=self._count_gradients(are_averaged),
            new_method=self._new_method,
            decision=self._decision,
        )
        self._new_method = None
        self._decision = None
        self._recorded_at = self._last_step
        return record

    def figures(self) -> dict[str, float]:
        """Return what ``ConsensusOptimizer.summary`` describes."""
        seconds = self._last_step - self._began
        found: dict[str, float | None] = {
            "rounds": self._rounds,
            "bytes_sent": self.bytes_sent + self._averaged_bytes,
            "gradient_bytes": self._averaged_bytes or None,
            "ddp_bytes": self._ddp_bytes,
            "wait_share": min(1.0, self._waited / seconds) if seconds > 0 else 0.0,
        }
        if self._measured is not None:
            found |= {"distance": self._measured.distance, "target": self._measured.target}
        if self._last is not None and self._last.radius is not None:
            found["push"] = self._last.push
        if self._last is not None:
            found["quantization_error"] = self._last.quantization_error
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
        return self._are_identical or (is_exact and not self._mixes_first)

    def note_mean_model(self) -> None:
        """Remember an evaluation, and log the summary so far."""
        RunLog._mean_formed_at = time.monotonic()
        if self._steps:
            self._print(logging.DEBUG, f"Training is at step {self._clock}. {self._summary()}")

    def finish(self) -> None:
        """Print the final summary; warn if there was no round, no push or no mean model."""
        for check in list(self.unread_checks):
            self.read_check(check)
        if self._steps == self._finished_at or self.is_muted:
            return
        self._finished_at = self._steps
        ending = f"Training with {self._trainer} ended at step {self._clock}."
        self._print(logging.INFO, f"{ending} {self._summary()}")
        has_crashed = hasattr(sys, "last_value") and not hasattr(sys, "ps1")
        if self._workers > 1 and not has_crashed:
            for text in self._final_warnings():
                self._print(logging.WARNING, text)

    def _summary(self) -> str:
        measured = self._measured
        return Summary(
            figures=self.figures(),
            first_clock=self._first_clock,
            exchanges=self._exchanges,
            are_identical=self._are_identical and not self._changes,
            gradient_bits=self._gradient_bits,
            ddp_step_bytes=self._ddp_step_bytes,
            first_step_bytes=self._ddp_first_step_bytes // self._ranks_per_node,
            broadcast_bytes=self._ddp_broadcast_bytes,
            final_average_bytes=self.final_average_bytes,
            changes=self._changes,
            change_bytes=self.change_bytes,
            choices=tuple(self._choices),
            measured_at=None if measured is None or measured is self._last else measured.step,
            over_target=tuple(self._over_target),
            limit=None if measured is None else measured.limit,
            rescaled=self.rescaled,
            difference="" if self._difference is None else self._difference.text,
        ).text()

    def _final_warnings(self) -> list[str]:
        last, texts = self._last, []
        if last is None and not self._is_resumed:
            texts.append(
                f"no round came in {self._steps} steps, so each worker trained alone; choose a "
                "shorter period"
            )
        elif last is not None and self._awaits_push:
            texts.append(
                "DPPF never pushed the workers apart; give the length of training, as in "
                + self._total_steps_example
            )
        if self.missing_mean is not None:
            texts += filter(None, [self.missing_mean()])
        elif not (self.has_formed_mean or self.are_workers_equal):
            texts.append(
                "the mean model was never formed, so what this run evaluated or saved is one "
                f"worker's model; {self.mean_advice}"
            )
        return texts

    def _print(self, level: int, text: str) -> None:
        if self._is_rank_0:
            LOG.log(level, "consensus_opt: %s", text)
