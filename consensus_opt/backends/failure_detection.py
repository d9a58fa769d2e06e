"""Finds out which ranks did not answer, after a collective call has failed."""

import re
import time
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from functools import cache, partial
from typing import Any

from consensus_opt.advice import DIVERGING_RANKS, advice
from consensus_opt.backends import lifelines, threads
from consensus_opt.backends.base import BackendTransport
from consensus_opt.errors import RankMismatchError
from consensus_opt.transports.pipeline import DeferredError, is_in_background

_MAX_CHECK_SECONDS = 30.0
_GRACE_SECONDS = 3.0
_LAST_RANK_SECONDS = 2.0
_BUSY_SECONDS = 1.0
_FAILED = "failed"
"""The status of a rank whose call has timed out."""
_AT_ONCE = "failed at once: "
"""Begins the status of a rank whose call has failed for another reason, which follows."""
_TIMED_OUT = re.compile("(?<!connection )timed out|timeout", re.IGNORECASE)
_LOST_PEER = re.compile(
    "connection|closed|broken pipe|shut down|gave up|exited|(read|write) error", re.IGNORECASE
)
NCCL_ADVICE = (
    "Inside a node NCCL needs shared memory: look at 'df -h /dev/shm', and give a container more "
    "(docker run --shm-size=1g, or in a pod an emptyDir with medium Memory). Let each rank see all "
    "GPUs of its node (--gpus-per-node, not --gpus-per-task). NCCL_DEBUG=INFO shows what fails; "
    "NCCL_SHM_DISABLE=1 or NCCL_P2P_DISABLE=1 avoids that path, at a cost in speed"
)


class LivenessCheck:
    """Finds out, after a failure, which ranks do not answer, or why one of them gave up.

    A rank whose call fails reports that to a store. Its waiting peers fail too, when it closes the
    process group or at their own timeout, and report as well. A rank that does not report is dead,
    stopped or busy elsewhere. A rank that found a mismatch between ranks reports its description.

    Args:
        store: A store of torch that all ranks reach; others may use the keys that are no numbers.
        timeout: Seconds to wait for the other ranks' reports; at most 30 are used.
        store_rank: The rank whose process hosts the store, if any does.

    Attributes:
        reason: The mismatch that a rank has reported; empty if none has.
        statuses: What the ranks have reported otherwise, as far as this one knows.
    """

    reason = ""

    def __init__(
        self, store: Any, rank: int, size: int, timeout: float, store_rank: int | None = None
    ) -> None:
        self.store = store
        self._rank = rank
        self._size = size
        self._seconds = min(timeout, _MAX_CHECK_SECONDS) + _GRACE_SECONDS
        self._store_rank = store_rank
        self._absent: list[int] | None = (
            None if store_rank is None or store_rank == rank else [store_rank]
        )
        self.statuses: dict[int, str] = {}

    def note(self, cause: Exception) -> None:
        """Remember why this rank's call has failed; later failures only follow from the first."""
        self.statuses.setdefault(self._rank, _status(cause))

    def absent(self) -> list[int] | None:
        """Return the ranks that did not report.

        If the store is unreachable, return the rank that hosts it, or None if no rank does.
        """
        is_busy = not self._run(self._report, _BUSY_SECONDS)
        self._run(partial(self._check, is_busy), self._seconds + _GRACE_SECONDS)
        return self._absent

    def leave(self, reason: str = "") -> None:
        """Report a failure or a mismatch, which other ranks will read in their liveness check."""
        self.reason = self.reason or reason
        self._run(self._report, _GRACE_SECONDS)

    def _run(self, call: Callable[[], None], seconds: float) -> bool:
        """Tell whether a call ends in time: a client blocks for ever if its store is stopped."""
        return not wait([threads.start(call, "consensus-opt store call")], seconds).not_done

    def _report(self) -> None:
        with suppress(RuntimeError):
            self._write(self.reason or self.statuses.get(self._rank, _FAILED))

    def _write(self, status: str) -> None:
        self.store.set(str(self._rank), status)

    def _read(self, rank: int) -> bytes | None:
        return self.store.get(str(rank)) if self.store.check([str(rank)]) else None

    def _check(self, is_busy: bool) -> None:
        with suppress(RuntimeError):
            if self.reason:
                return
            if is_busy:  # a thread waits in the store for a new connection
                self.store = self.store.clone()
                self._report()
            self._absent = self._wait_for_others()

    def _wait_for_others(self) -> list[int]:
        start = one_left_since = time.monotonic()
        absent = [rank for rank in range(self._size) if rank != self._rank]
        while absent and time.monotonic() - start < self._seconds:
            if len(absent) > 1:
                one_left_since = time.monotonic()
            elif time.monotonic() - one_left_since > _LAST_RANK_SECONDS:
                break
            time.sleep(0.02)
            for rank in absent.copy():
                if (report := self._read(rank)) is None:
                    continue
                absent.remove(rank)
                if rank == self._store_rank:  # if it now exits with the store, it is not the cause
                    self._absent = absent
                text = report.decode(errors="replace")
                if text != _FAILED and not text.startswith(_AT_ONCE):
                    self.reason = text
                    return absent
                self.statuses[rank] = text
        return absent


def brief(error: BaseException) -> str:
    """Return a backend's message in one line, without its native stack trace."""
    return " ".join(str(error).partition("Exception raised from")[0].split())


def _status(cause: Exception) -> str:
    """Tell a timeout from other failures by its message: backends raise one class for both."""
    text = brief(cause)
    is_late = isinstance(cause, TimeoutError) and not _LOST_PEER.search(text)
    return _FAILED if is_late or _TIMED_OUT.search(text) else _AT_ONCE + text


def failure(
    transport: BackendTransport, peer: int | None, liveness: LivenessCheck | None, cause: Exception
) -> RuntimeError:
    """Run the liveness check and return the error to raise; without a result, blame ``peer``."""
    if (lost := lifelines.lost()) is not None:
        ranks = (m for m in range(transport.size) if transport.job_ranks[m] in lost.ranks)
        return transport.peer_error(f"the {lost} is lost; restart the job", tuple(ranks))
    if liveness is not None:
        liveness.note(cause)
    if liveness is not None and is_in_background():
        liveness.leave()  # or ranks that check earlier would name this one too
        return DeferredError(cache(partial(failure, transport, peer, liveness, cause)))
    absent = None if liveness is None else liveness.absent()
    if liveness is not None and liveness.reason:
        return RankMismatchError(liveness.reason)
    named = absent if absent is not None or peer is None else [peer]
    statuses = {transport.rank: _status(cause)} if liveness is None else {**liveness.statuses}
    causes = advice(
        "if a rank has fewer batches or stops earlier, write 'with optimizer.join():' around the "
        "loop (with identical workers, use the join() of DDP or of Horovod); and call "
        "eval(), averaged() and checkpoint.save() on all ranks, outside 'if rank == 0'",
        f"all ranks need equally many batches. {DIVERGING_RANKS}",
    )
    text = _backend_fault(transport, statuses, named) or (
        f"{_late_or_dead(transport, named, _FAILED in statuses.values())}; {causes}. The "
        f"backend said: {cause}"
    )
    return transport.peer_error(text, tuple(named or ()))


def _backend_fault(
    transport: BackendTransport, statuses: dict[int, str], named: list[int] | None
) -> str:
    """Describe an error that neither a late nor a dead rank has caused; "" if there is none."""
    reasons = {m: text.removeprefix(_AT_ONCE) for m, text in statuses.items() if text != _FAILED}
    faults = [rank for rank, text in reasons.items() if not _LOST_PEER.search(text)]
    if not faults and (named != [] or len(reasons) < len(statuses)):
        return ""
    rank = next(iter(faults or reasons))
    text = f"the backend failed on rank {transport.job_ranks[rank]}: {reasons[rank]}"
    if named:
        ranks = [transport.job_ranks[each] for each in named]
        text += f". Ranks {ranks} have reported nothing since; look at their logs too"
    return f"{text}. {NCCL_ADVICE}" if "nccl" in reasons[rank].lower() else text


def _late_or_dead(transport: BackendTransport, named: list[int] | None, timed_out: bool) -> str:
    seconds = f"{transport.timeout:g} s"
    own = transport.job_ranks[transport.rank]
    if named == []:
        text = (
            f"all ranks gave up in the call that rank {own} is in: they did not reach "
            f"it within {seconds} of each other"
        )
    else:
        ranks = [transport.job_ranks[each] for each in named or ()]
        who = f"rank {ranks[0]} does" if len(ranks) == 1 else f"ranks {ranks} do"
        text = (
            f"{who if named else 'a peer does'} not answer rank {own}: dead, stopped, "
            f"or not in the same call within {seconds}. Look at the log of that rank"
        )
    if not timed_out:
        return f"{text}; the connection was lost before that time, so a rank has probably ended"
    return (
        f"{text}; if a rank is only slow, because it evaluates or saves alone, set a larger "
        f"timeout, for the job{advice(' or the optimizer')}"
    )
