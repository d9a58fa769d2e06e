"""Counts the bytes that a worker sends, and those that DDP would have sent in its place."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from torch import Tensor

from consensus_opt.backends import traffic
from consensus_opt.worker.log import gradient_sample, summary
from consensus_opt.worker.log.job import JobDescription
from consensus_opt.worker.log.script_traffic import ScriptTraffic
from consensus_opt.worker.log.telemetry import RoundRecord


class ByteCounts:
    """The bytes of one optimizer or hook since its first step.

    Attributes:
        in_rounds: The payload of all rounds.
        dense: The size of this process's gradients, if all were dense.
        by_ddp: What DDP would have sent in all steps.
        by_ddp_in_step: What DDP would send in one step.
    """

    def __init__(self) -> None:
        self.in_rounds = 0
        self.dense = 0
        self.by_ddp = 0
        self.by_ddp_in_step = 0
        self._up_to_last_step = 0  # all that the worker has sent
        self._after_last_step = 0
        self._of_probes = 0  # what auto() has sent to measure the link
        self._sparse = 0  # the size of this process's sparse gradients
        self._sparse_as_dense = 0  # their size if they were dense
        # The script may average its gradients beside the rounds.
        self._are_averaged = False
        self._in_equal_steps = 0  # DDP's bytes in the steps whose gradients may have been equal
        self._in_local_steps = 0  # DDP's bytes in the steps whose gradients were seen to differ
        self._script_traffic = ScriptTraffic()
        self._script_bound = 0  # the most that the script's own calls can have sent of DDP's bytes
        self._recorded_for_gradients = 0

    def set_sizes(self, job: JobDescription, dense: int) -> None:
        """Update the size of the gradients, and the bytes that DDP would send in a step."""
        n = job.workers
        self.dense = dense
        reduced = dense - self._sparse_as_dense
        self.by_ddp_in_step = (n - 1) * (2 * reduced + n * self._sparse) // (n * job.ranks_per_node)

    def measure_sparse(self, parameters: Callable[[], Iterable[Tensor]]) -> None:
        """Measure the sparse gradients, whose indices and values DDP would all-gather."""
        found = [p for p in parameters() if p.grad is not None and p.grad.is_sparse]
        merged = [p.grad.coalesce() for p in found if p.grad is not None]
        self._sparse = sum(grad.indices().nbytes + grad.values().nbytes for grad in merged)
        self._sparse_as_dense = sum(p.nbytes for p in found)

    def count_step(self, job: JobDescription) -> None:
        """Count what the worker has sent up to this step, and what DDP would have sent in it."""
        self.by_ddp += self.by_ddp_in_step
        if job.rank is not None and not job.method.keeps_workers_identical:
            self._script_bound += int(min(self.by_ddp_in_step, self._script_traffic.take_bound()))
        if self._are_averaged:
            self._in_equal_steps += self.by_ddp_in_step
        self._up_to_last_step += self._after_last_step + _take_traffic(job)
        self._after_last_step = 0

    def count_round(self, record: RoundRecord, job: JobDescription, dense: int) -> None:
        """Count the payload of a round, and update the sizes as :meth:`set_sizes` does."""
        assumed = self.by_ddp_in_step
        self.set_sizes(job, dense)
        if record.ddp_step_bytes is not None:
            # DDP's hook has counted all backward passes, where count_step() has assumed one.
            self.by_ddp_in_step = record.ddp_step_bytes
            self.by_ddp += record.ddp_step_bytes - assumed
        self.in_rounds += record.bytes_sent

    def count_since_last_step(self, job: JobDescription) -> None:
        """Count what the worker has sent since the last step."""
        self._after_last_step += _take_traffic(job)

    @contextmanager
    def probing(self, job: JobDescription) -> Iterator[None]:
        """Count what this block sends as a measurement of the link."""
        self.count_since_last_step(job)
        yield
        sent = _take_traffic(job)
        self._of_probes += sent
        self._up_to_last_step += sent

    @property
    def for_gradients(self) -> int:
        """The bytes that the script has sent to average gradients itself.

        Gradients are also equal if the workers read the same batches, which takes no bytes. So the
        estimate is bounded by what the script's own collective calls can have sent.
        """
        return min(self._in_equal_steps, self._script_bound)

    def take_for_gradients(self, are_averaged: bool | None) -> int:
        """Return the bytes of averaged gradients since the last call, at DDP's size.

        ``are_averaged`` tells whether the workers' gradients were seen to be equal, and is None if
        that is unknown. Steps since the last sample that differed count as averaged, so no saving
        is overstated.
        """
        self._are_averaged = bool(are_averaged)
        if are_averaged:
            self._in_equal_steps = self.by_ddp - self._in_local_steps
        elif are_averaged is not None:
            unseen = (gradient_sample.INTERVAL + 1) * self.by_ddp_in_step
            local = self.by_ddp - self._in_equal_steps - unseen
            self._in_local_steps = max(self._in_local_steps, local)
        new = self.for_gradients - self._recorded_for_gradients
        self._recorded_for_gradients = self.for_gradients
        return new

    def change_method(self) -> None:
        """Keep the totals, and forget whether the script averages its gradients."""
        self._are_averaged = False
        self._in_local_steps = self.by_ddp - self._in_equal_steps

    def of_worker(self, ranks: int) -> summary.Sent:
        """Return the totals of a worker with so many ranks."""
        return summary.Sent(
            seen=self._up_to_last_step + self._after_last_step,
            known=(self.in_rounds + self.for_gradients) * ranks + self._of_probes,
            presumed=self.for_gradients * ranks if ScriptTraffic.counted is None else 0,
            of_probes=self._of_probes,
            after_last_step=self._after_last_step,
            by_ddp=self.by_ddp * ranks,
        )


def _take_traffic(job: JobDescription) -> int:
    """Return the worker's bytes that nobody has counted yet; stacked workers send none."""
    return 0 if job.rank is None else traffic.take(job.own_ranks, job.ranks_per_worker)
