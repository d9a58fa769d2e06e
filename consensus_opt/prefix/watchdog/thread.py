"""Ends a job whose ranks provably wait for each other, and reports one that only stands still.

A thread looks at the training thread every few seconds. A rank that makes no progress says in the
job's store where it is, what it waits for and what it has begun, and reads what the others have
said.
"""

import json
import linecache
import os
import re
import sys
import sysconfig
import threading
import traceback
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

import torch

from consensus_opt.backends import threads
from consensus_opt.backends.ledger import AWAITED, LEDGERS, Operation
from consensus_opt.errors import RankMismatchError
from consensus_opt.log import write
from consensus_opt.prefix.notices import say_on_rank_0
from consensus_opt.prefix.watchdog import recorder
from consensus_opt.prefix.watchdog.collectives import ScriptCollectives
from consensus_opt.prefix.watchdog.deadlocks import Standstill, find_deadlock
from consensus_opt.transports import pipeline

POLL_SECONDS = 2.0
_STILL_POLLS = 6
"""After this many polls without progress, a rank tells the others."""
_REPORT_POLLS = 20
"""After this many polls without progress, rank 0 reports a job that stands still."""
_TORCH = str(Path(torch.__file__).parent)
_PACKAGE = str(Path(__file__).parents[2])
_LIBRARIES = re.compile(f"^{re.escape(sysconfig.get_path('stdlib'))}|/(site|dist)-packages/")
_ADVICE = (
    "Under local steps a script may decide differently on its ranks, by something such as the norm "
    "of its gradients. Identical workers decide alike: write consensus-opt run --method auto"
)


class Watchdog:
    """Watches the thread that creates it, for as long as the watchdog lives.

    The ranks tell each other where they stand through ``store``. If that is None, nothing is
    watched.
    """

    def __init__(self, collectives: ScriptCollectives, store: Any, rank: int, size: int) -> None:
        self._collectives = collectives
        self._store = store
        self._rank = rank
        self._keys = [f"waits/{peer}" for peer in range(size)]
        self._training_thread = threading.get_ident()
        self._progress: object = None
        self._still_polls = 0
        self._said: str | None = None
        threads.repeat(Watchdog._poll, self, POLL_SECONDS, "consensus-opt watchdog")

    def _poll(self) -> None:
        if self._store is None:
            return
        own = self._look()
        try:
            standstills = self._exchange(own)
        except RuntimeError:  # the store has ended with its rank
            self._store = None
            return
        stuck = find_deadlock(standstills)
        if self._rank in stuck:
            _end_process(f"{_describe(stuck)}. {_ADVICE}")
        are_apart = len({standstill.place for standstill in standstills.values()}) > 1
        if are_apart and len(standstills) == len(self._keys) and self._still_polls >= _REPORT_POLLS:
            say_on_rank_0(
                f"All ranks stand still: {_describe(standstills)}. The job goes on, because a rank "
                f"or a link may only be slow. If it hangs, these lines wait for each other. "
                f"{_ADVICE}."
            )

    def _look(self) -> Standstill | None:
        """Describe this rank, if it has made no progress for a while."""
        progress = self._read_progress()
        self._still_polls = self._still_polls + 1 if progress == self._progress else 0
        self._progress = progress
        if self._still_polls < _STILL_POLLS:
            return None
        awaited = self._awaited()
        begun = {**recorder.begun(self._collectives), **_begun_by_transports()} if awaited else {}
        place, *_ = progress
        return Standstill(place, awaited, begun) if progress == self._read_progress() else None

    def _read_progress(self) -> tuple[str, object, object]:
        place = _place(sys._current_frames().get(self._training_thread))
        return place, self._collectives.counts(), _begun_by_transports()

    def _awaited(self) -> list[Operation]:
        """Return the operations that the training thread and the background rounds wait for.

        The list is empty if any of these threads may be busy.
        """
        frames = sys._current_frames()
        training = frames.pop(self._training_thread, None)
        rounds = [thread for thread, frame in frames.items() if _is_in_round(frame)]
        found = [AWAITED.get(thread) for thread in rounds]
        settle = pipeline.Pipeline.settle.__code__
        waits_for_round = any(each.f_code is settle for each in _stack(training))
        if self._training_thread in AWAITED or not waits_for_round:
            own = AWAITED.get(self._training_thread) or recorder.awaited(training)
            found.insert(0, own)
        known = [each for each in found if each is not None]
        return known if known == found else []

    def _exchange(self, own: Standstill | None) -> dict[int, Standstill]:
        """Update this rank's entry in the store.

        If this rank stands still, return the entries of all ranks that do.
        """
        text = "" if own is None else json.dumps(own)
        if text != self._said:
            self._store.set(self._keys[self._rank], text)
            self._said = text
        if own is None or not self._store.check(self._keys):
            return {}
        texts = self._store.multi_get(self._keys)
        return {rank: _parse(text) for rank, text in enumerate(texts) if text}


def _parse(text: bytes) -> Standstill:
    place, awaited, begun = json.loads(text)
    return Standstill(place, [Operation(*each) for each in awaited], begun)


def _begun_by_transports() -> dict[str, dict[str, int]]:
    ledgers = (weak() for weak in LEDGERS.valuerefs())  # a copy, since training may add one
    return {ledger.group: dict(ledger.begun) for ledger in ledgers if ledger is not None}


def _stack(frame: FrameType | None) -> list[FrameType]:
    """Return a frame and its callers."""
    return [] if frame is None else [each for each, _ in traceback.walk_stack(frame)]


def _is_in_round(frame: FrameType) -> bool:
    return any(each.f_code.co_filename == pipeline.__file__ for each in _stack(frame))


def _place(frame: FrameType | None) -> str:
    """Name the innermost line of the script, or else of the trainer that it uses."""
    # The jump at the end of a loop has no line.
    stack = [(each.f_code.co_filename, each.f_lineno or 0) for each in _stack(frame)]
    outside = [each for each in stack if not each[0].startswith((_PACKAGE, _TORCH, "<"))]
    of_script = [each for each in outside if not _LIBRARIES.search(each[0])]
    for file, line in of_script or outside or stack:
        return f"{file}:{line} ({linecache.getline(file, line).strip()})"
    return "the end of its training"


def _describe(standstills: Mapping[int, Standstill]) -> str:
    """Say where the ranks stand, naming the first rank at each line."""
    first_ranks: dict[str, int] = {}
    for rank, standstill in standstills.items():
        if not standstill.awaited:
            activity = "is"
        elif standstill.awaited[0].name:
            activity = f"waits in {standstill.awaited[0].name},"
        else:
            activity = "waits for the other workers,"
        first_ranks.setdefault(f"{activity} at {standstill.place}", rank)
    return ", and ".join(f"rank {rank} {text}" for text, rank in first_ranks.items())


def _end_process(text: str) -> None:
    """End this rank, whose training thread cannot be interrupted; the launcher ends the others."""
    write(f"consensus_opt: {RankMismatchError.__name__}: {text}")
    with suppress(OSError, ValueError, AttributeError):
        sys.stdout.flush()
    os._exit(1)
