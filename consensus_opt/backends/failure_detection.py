"""Finds out which ranks did not answer, after a collective call has failed."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Protocol

from consensus_opt.backends.base import BackendTransport
from consensus_opt.errors import RankMismatchError
from consensus_opt.transports.pipeline import DeferredError, is_in_background

_MAX_CHECK_SECONDS = 30.0
_GRACE_SECONDS = 3.0
_LAST_RANK_SECONDS = 2.0
_FAILED = "failed"


class StatusStore(Protocol):
    """The part of ``torch.distributed.Store`` that a liveness check uses; keys are ranks."""

    def set(self, key: str, value: str) -> None:
        """Report the status of rank ``key``; raise RuntimeError if the store is unreachable."""

    def check(self, keys: list[str]) -> bool:
        """Tell whether these ranks have reported."""

    def get(self, key: str) -> bytes:
        """Return the status that rank ``key`` has reported."""


class LivenessCheck:
    """Finds out, after a failure, which ranks do not answer, or why one of them gave up.

    A rank whose call fails reports that to a store. Its waiting peers fail too, when it closes the
    process group or at their own timeout, and report as well. A rank that does not report is dead,
    stopped or busy elsewhere. A rank that found a mismatch between ranks reports its description.

    Args:
        store: Reachable by all ranks, and used for nothing else.
        rank: This rank.
        size: Number of ranks.
        timeout: Seconds to wait for the other ranks' reports; at most 30 are used.
        keeper: The rank whose process hosts the store, if any does.

    Attributes:
        reason: The mismatch that a rank has reported; empty if none has.
    """

    reason = ""

    def __init__(
        self, store: StatusStore, rank: int, size: int, timeout: float, keeper: int | None = None
    ) -> None:
        self._store = store
        self._rank = rank
        self._size = size
        self._seconds = min(timeout, _MAX_CHECK_SECONDS) + _GRACE_SECONDS
        self._absent: list[int] | None = None if keeper is None else [keeper]

    def absent(self) -> list[int] | None:
        """Return the ranks that did not report.

        If the store is unreachable, return the rank that hosts it, or None if no rank does.
        """
        self._run(self._check, self._seconds + _GRACE_SECONDS)
        return self._absent

    def leave(self, reason: str = "") -> None:
        """Report a failure or a mismatch, which other ranks will read in their liveness check."""
        self.reason = self.reason or reason
        self._run(partial(self._report, self.reason or _FAILED), _GRACE_SECONDS)

    def _run(self, call: Callable[[], None], seconds: float) -> None:
        # In another thread, because a store's client blocks forever if the server is stopped.
        thread = threading.Thread(target=call, daemon=True)
        thread.start()
        thread.join(seconds)

    def _report(self, text: str) -> None:
        with suppress(RuntimeError):
            self._store.set(str(self._rank), text)

    def _check(self) -> None:
        with suppress(RuntimeError):
            if self.reason:
                return
            self._store.set(str(self._rank), _FAILED)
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
            for rank in [rank for rank in absent if self._store.check([str(rank)])]:
                absent.remove(rank)
                text = self._store.get(str(rank)).decode(errors="replace")
                if text != _FAILED:
                    self.reason = text
                    return absent
        return absent


def failure(
    transport: BackendTransport, peer: int | None, liveness: LivenessCheck | None, cause: Exception
) -> RuntimeError:
    """Run the liveness check and return the error to raise; without a result, blame ``peer``."""
    if liveness is not None and is_in_background():
        liveness.leave()  # or ranks that check earlier would name this one too
        return DeferredError(cache(partial(failure, transport, peer, liveness, cause)))
    absent = None if liveness is None else liveness.absent()
    if liveness is not None and liveness.reason:
        return RankMismatchError(liveness.reason)
    named = absent if absent is not None or peer is None else [peer]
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
    return transport.peer_error(
        f"{text}; if a rank is only slow, because it evaluates or saves alone, set a larger "
        "timeout, for the job or the optimizer; if it has fewer batches or stops earlier, write "
        "'with optimizer.join():' around the loop; and call eval(), averaged() and "
        f"checkpoint.save() on all ranks, outside 'if rank == 0'. The backend said: {cause}",
        tuple(named or ()),
    )
