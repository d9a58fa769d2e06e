"""The workers' mean for a rank that asks for it between two steps, alone or not.

The values that all workers have in common lag behind their mean. So the reader fetches each
worker's weights, in a few bits beside those values. A rank makes one message for a turn and gives
it to all who ask, so all readers compute bitwise the same mean. A rank that is behind answers when
it has caught up. One that has trained on cannot go back, and answers with its later weights.

Only the first rank of a worker sends and fetches weights, and its other ranks get them from it.
"""

import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import partial
from itertools import batched, chain
from multiprocessing.util import Finalize
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.backends import lifelines, threads, traffic
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.peers import Peers
from consensus_opt.compression.parameters import remainders
from consensus_opt.transports.raise_on_all_ranks import gather_numbers

_WEIGHTS, _STATISTICS, _LEAVES = "weights", "statistics", "leaves"
_KEPT_TURNS = 32
"""No rank is this far ahead of another, because each waits for the other's earlier reports."""
_PARTING_SECONDS = 2.0
"""Ranks that end within this time of each other send nothing at their end."""
_BEHIND_SECONDS = 60.0
"""A rank that is behind gets so long to catch up, or longer if its link may stall for longer."""
_MOST_CONNECTIONS = 64
"""A rank asks no more ranks at once, because each takes a descriptor."""
_THREAD = "consensus-opt mean"


class Offer(NamedTuple):
    """What a rank holds after a step. Other threads call its functions.

    Attributes:
        turn: Counts the steps, and whatever else has given all ranks new weights.
        rows: Returns this worker's own weights, as vectors.
        base: Returns the values that all workers had in common in this turn, or None.
        statistics: This rank's running statistics in one vector, if there are any.
        is_coarse: Whether the link is so slow that the weights are sent in fewer bits.
    """

    turn: int
    rows: Callable[[], list[Tensor]]
    base: Callable[[], list[Tensor] | None]
    statistics: Tensor | None
    is_coarse: bool


class Mean(NamedTuple):
    """The mean of the weights, and the running statistics of each rank; all are on the CPU."""

    rows: list[Tensor]
    statistics: list[Tensor]


class MeanOnRequest:
    """Serves this rank's offer, and fetches those of the others; it is idle until ``connect``."""

    def __init__(self) -> None:
        self._tensors_lock = threading.RLock()
        self._progress = threading.Condition()
        self._offer: Offer | None = None
        self._turn = 0
        self._is_stepping = True
        self._has_base_moved = False
        self._gpu: torch.device | None = None
        self._written: Any = None  # the event after which the GPU holds the offer
        self._messages: dict[tuple[str, int, int], Future[bytes]] = {}
        self._mean: Mean | None = None
        self._is_leaving = threading.Event()
        self._leave_lock = threading.Lock()
        self._have_left: set[int] = set()
        self._connections = threading.Semaphore(_MOST_CONNECTIONS)
        # TCP doubles its pauses, so a message may be late by twice the length of a stall.
        self._longest_wait = max(_BEHIND_SECONDS, 2 * lifelines.patience() + 10)

    def connect(
        self, ranks: BackendTransport, workers: Any, is_sharded: bool, owner: object
    ) -> None:
        """Serve until the workers' optimizer is freed or the process ends; collective.

        This rank may read the last mean for as long as the owner lives. If it ``is_sharded``, each
        shard of a worker offers other rows.
        """
        own = [workers.context.transport.rank, workers.shards.rank if is_sharded else 0]
        places = gather_numbers(ranks, own).tolist()
        self._rank = ranks.rank
        self._ranks = range(ranks.size)
        self._mates = [rank for rank, place in enumerate(places) if place == own]
        self._first = self._mates[0]
        self._firsts = sorted({places.index(each) for each in places if each[1] == own[1]})
        self._log = workers.monitor.log
        device = workers.parameters().device
        self._gpu = device if device.type == "cuda" else None
        self._peers = Peers(ranks, self._answer)
        workers.context.latest_mean.around_round = partial(self.changing, moves_base=True)
        leave = partial(self._leave, weakref.ref(owner))
        weakref.finalize(workers, threads.start, leave, _THREAD).atexit = False
        self._at_exit = Finalize(None, self._leave, exitpriority=2)  # also in a forked rank

    # ------------------------------------------------------------------ the training thread

    @contextmanager
    def changing(self, moves_base: bool = False) -> Iterator[None]:
        """Return a block in which no other thread reads the tensors of the offer."""
        with self._tensors_lock:
            self._has_base_moved |= moves_base
            yield
            if self._gpu is not None:
                self._written = torch.cuda.current_stream(self._gpu).record_event()

    def offer(self, offer: Offer) -> None:
        """Serve this from now on."""
        with self.changing():
            self._offer = offer
            self._has_base_moved = False
            self._mean = None
        with self._progress:
            self._turn = offer.turn
            self._is_stepping = True
            self._progress.notify_all()
            for kind, rank, turn in list(self._messages):
                if turn < offer.turn - (_KEPT_TURNS if rank == self._rank else 0):
                    del self._messages[kind, rank, turn]

    def withdraw(self) -> None:
        """Free the offer, after a collective call has shown that no rank will ask for it."""
        with self.changing():
            self._offer = None
            self._mean = None

    def stop_stepping(self) -> None:
        """Answer for later turns at once, because this rank has run out of data."""
        with self._progress:
            self._is_stepping = False
            self._progress.notify_all()

    def fetch(self) -> Mean | None:
        """Return the mean of this turn, or None if there are no common values; not collective.

        Raises:
            OSError: If a rank cannot be reached.
        """
        offer = self._offer
        if self._mean is None and offer is not None and (base := offer.base()):
            weights, statistics = self._request(offer.turn)
            sent = [data for each in weights if (data := each.result())]
            vectors = [data for each in statistics if (data := each.result())]
            dtype = torch.float32 if offer.statistics is None else offer.statistics.dtype
            of_ranks = [remainders.from_bytes(each, dtype) for each in vectors]
            self._mean = Mean(remainders.mean(sent, base), of_ranks)
        return self._mean

    # ------------------------------------------------------------------ messages

    def _request(self, turn: int) -> tuple[list[Future[bytes]], list[Future[bytes]]]:
        """Start to get the weights of all workers, and the statistics of all ranks."""
        offer = self._offer
        with_statistics = self._ranks if offer and offer.statistics is not None else ()
        return (
            [self._message(_WEIGHTS, rank, turn) for rank in self._firsts],
            [self._message(_STATISTICS, rank, turn) for rank in with_statistics],
        )

    def _message(self, kind: str, rank: int, turn: int) -> Future[bytes]:
        """Return a rank's message, which is made or fetched only once."""
        key = kind, rank, turn
        with self._progress:
            if key not in self._messages:
                get = self._make if rank == self._rank else self._receive
                self._messages[key] = threads.start(partial(get, *key), _THREAD)
            return self._messages[key]

    def _receive(self, kind: str, rank: int, turn: int) -> bytes:
        if kind == _WEIGHTS and self._rank != self._first:
            return self._peers.ask(self._first, kind, rank, turn, self._rank)
        with self._connections:
            data = self._peers.ask(rank, kind, rank, turn, self._rank)
        self._log.fetched_bytes += len(data)
        return data

    def _make(self, kind: str, _: int, turn: int) -> bytes:
        """Return this rank's message; it is empty if there is no offer."""
        self._wait_for(turn)
        if kind == _STATISTICS:
            values = self._offer and self._offer.statistics
            with self._beside_training():
                return b"" if values is None else values.cpu().numpy().tobytes()
        if not self._tensors_lock.acquire(timeout=self._longest_wait):
            raise TimeoutError("a round waits for the rank that reads the model")
        try:
            if (offer := self._offer) is None:
                return b""
            is_same_base = turn == offer.turn and not self._has_base_moved
            with self._beside_training():
                if not (base := offer.base()):
                    return b""
                return remainders.encode(offer.rows(), base, is_same_base, offer.is_coarse)
        finally:
            self._tensors_lock.release()

    @contextmanager
    def _beside_training(self) -> Iterator[None]:
        """Copy from a GPU on a new stream, because NCCL may hold up that of the training."""
        stream: Any = self._gpu and torch.cuda.Stream(self._gpu)  # type: ignore[no-untyped-call]
        if stream is not None:
            stream.wait_event(self._written)
        with torch.cuda.stream(stream), torch._C.DisableTorchFunctionSubclass():
            yield

    def _wait_for(self, turn: int) -> None:
        with self._progress:
            self._progress.wait_for(
                lambda: self._turn >= turn or not self._is_stepping, self._longest_wait
            )

    def _answer(self, kind: str, rank: int, turn: int, asker: int) -> bytes:
        if kind != _LEAVES:
            data = self._message(kind, rank, turn).result()
            if asker not in self._mates:  # the count takes each of them to send as much
                traffic.count((), len(data) // len(self._mates))
            return data
        self._have_left.add(asker)
        self._wait_for(turn)
        is_wanted = self._offer is not None and self._turn <= turn
        if is_wanted and not self._is_leaving.wait(_PARTING_SECONDS):
            wait(chain(*self._request(turn)))
        return b""

    def _leave(self, reader: Callable[[], object] = lambda: None) -> None:
        """Let all who may still read the last turn fetch it now, and then take no more requests."""
        with self._leave_lock:
            if self._is_leaving.is_set():
                return
            self.stop_stepping()
            is_wanted = self._offer is not None and not hasattr(sys, "last_value")  # set by a crash
            if is_wanted and reader() is not None:
                wait(chain(*self._request(self._turn)))
            self._is_leaving.set()
            in_turn = *self._ranks[self._rank :], *self._ranks[: self._rank]
            calls = [partial(self._take_leave_of, rank) for rank in in_turn if is_wanted]
            for batch in batched(calls, _MOST_CONNECTIONS, strict=False):
                wait([threads.start(each, _THREAD) for each in batch])
            self._peers.close()
            with self._tensors_lock:  # a thread that is inside of torch would abort the exit
                self._at_exit.cancel()

    def _take_leave_of(self, rank: int) -> None:
        """Wait until a rank has all it needs. One that has left has, and its machine may be off."""

        def is_present() -> bool:
            return rank not in self._have_left

        if is_present():
            self._peers.ask(rank, _LEAVES, self._rank, self._turn, self._rank, is_needed=is_present)
