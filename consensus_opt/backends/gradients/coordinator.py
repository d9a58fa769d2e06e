"""How the ranks of a worker agree on which gradients to average, and when.

Ranks may run different numbers of backward passes, which may reach different optimizers. So no rank
assumes where the others are. At the end of a pass, in ``synchronize()`` and in ``step()``, a rank
sends the others a *request*, which says where it is and which optimizers' gradients it has. One
such exchange is a *negotiation*, and all ranks derive the same decision from it:

- If some optimizer is in the requests of all ranks, they are at the same place in the script, and
  average the gradients of every optimizer that any of them has asked for.
- Otherwise they average nothing: a rank that is behind may not have cleared its old gradients yet.
- A rank leaves ``backward()`` after one negotiation, ``synchronize()`` when no rank is in a
  backward pass, and ``step()`` when all ranks are in it.
- Under ``quantized_gradients()`` a rank in ``hvd.join()`` asks for nothing, and adds zeros.
- A rank that waits for one of the script's own collectives answers a negotiation by naming that
  collective (see ``tickets``). Ranks that have not started it leave without averaging, so that they
  can reach it. The other ranks ask again.

Requests have a transport of their own, because ranks start buckets before they negotiate.
"""

import json
import threading
import time
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from enum import IntEnum
from itertools import count
from typing import Any, NamedTuple, Protocol
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from consensus_opt.advice import advice
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.gloo import GlooTransport
from consensus_opt.backends.gradients import tickets
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, gather_texts

_COORDINATORS: dict[tuple[int, ...], Coordinator] = {}
"""The coordinators, by the ranks of their worker.

All optimizers share one coordinator, because a backward pass may reach any of them.
"""
_IS_UNGUARDED = ContextVar("is_unguarded", default=False)


class Call(IntEnum):
    """Where in the script a rank is.

    ``POLL`` and ``WAIT`` mean that the rank polls or waits for a collective of the script, which
    each rank may start at a different time. ``COLLECTIVE`` and ``JOIN`` are calls of the script
    that every rank announces when it enters them.
    """

    BACKWARD = 0
    SYNCHRONIZE = 1
    STEP = 2
    POLL = 3
    WAIT = 4
    COLLECTIVE = 5
    JOIN = 6


_WAITS = frozenset({Call.POLL, Call.WAIT})


class Status(NamedTuple):
    """What a rank tells the others about the gradients of one optimizer.

    Attributes:
        is_pending: The gradients were not averaged in this step, or a backward pass has run since.
        has_edits: The script has changed some gradients in a way that needs an average.
        written: A hash of which gradients the script has written in place.
        is_repeated: A gradient was accumulated more than ``backward_passes_per_step`` times.
        holds_mean: A gradient is still the tensor that received the mean.
        is_closed: The script has treated the gradients as final, so no further pass may come.
    """

    is_pending: bool = True
    has_edits: bool = False
    written: int = 0
    is_repeated: bool = False
    holds_mean: bool = False
    is_closed: bool = False


class Request(NamedTuple):
    """What a rank sends in a negotiation.

    Attributes:
        call: Where in the script the rank is.
        optimizers: The status of each optimizer that it asks about, by the optimizer's key.
        has_started: Whether it has started buckets during the backward pass.
    """

    call: Call
    optimizers: dict[str, Status]
    has_started: bool


class Averager(Protocol):
    """What the coordinator needs of the ``GradientAverager`` of one optimizer.

    ``key`` identifies the optimizer on all ranks.
    """

    key: str

    @property
    def has_started(self) -> bool: ...

    @property
    def predicted_bytes(self) -> int: ...

    def end_pass(self) -> bool: ...

    def waiting(self) -> AbstractContextManager[object]: ...

    def status(self) -> Status: ...

    def has_cleared(self) -> bool: ...

    def average(self) -> None: ...

    def average_edits(self) -> None: ...

    def discard_buckets(self) -> None: ...

    def without_gradients(self) -> AbstractContextManager[None]: ...


class Coordinator:
    """Negotiates for all optimizers of a worker, over the transport that was connected last."""

    def __init__(self) -> None:
        self.averagers: WeakValueDictionary[str, Averager] = WeakValueDictionary()
        self._numbers = count()
        self._connections = 0
        self._transport: BackendTransport
        self._is_open = False
        self._largest: deque[str] = deque(maxlen=2)  # the largest optimizer of the last two passes
        self._awaited: Call | None = None  # the script's call in which other ranks are waiting
        self._spans_workers = False
        self._joined: tuple[Any, Tensor] | None = None  # the gather that a joined rank has started

    @staticmethod
    def connect(
        transport: BackendTransport, spans_workers: bool = False
    ) -> tuple[Coordinator, Iterator[str]]:
        """Return the coordinator of these ranks, and an iterator of keys for new optimizers.

        All of these ranks must call it in the same order, so that their keys agree.
        """
        self = _COORDINATORS.setdefault(tuple(transport.job_ranks), Coordinator())
        self._transport, self._is_open = transport, True
        if isinstance(transport, GlooTransport):
            transport.calls_peers = True
        self._connections += 1
        self._spans_workers = spans_workers
        self._largest.clear()
        number = next(self._numbers)
        return self, (f"{number}.{index}" for index in count())

    def disconnect(self, transport: BackendTransport) -> None:
        """Undo :meth:`connect` on all ranks. The transport stays open while others negotiate."""
        self._connections -= 1
        if not self._connections:
            del _COORDINATORS[tuple(transport.job_ranks)]
            self.abandon()
        if transport is not self._transport:
            transport.abandon()

    def abandon(self) -> None:
        """Close the transport after a failure, so that ranks that wait in it fail at once."""
        self._is_open = False
        self._transport.abandon()

    @property
    def overlapped(self) -> Averager | None:
        """The one optimizer that may start buckets during a backward pass.

        NCCL deadlocks if ranks start the all-reduces of two optimizers in different orders. So only
        one may overlap: the optimizer with the most gradients in the pass before the last. That
        choice is also right if two models alternate.
        """
        return self.averagers.get(self._largest[0]) if self._largest else None

    def end_pass(self) -> None:
        """Average the gradients of a backward pass, unless other ranks are somewhere else."""
        due = [averager for averager in self.averagers.values() if averager.end_pass()]
        if due and self._awaited is not Call.COLLECTIVE:
            self._negotiate(Call.BACKWARD, due)

    def wait(self, call: Call, averager: Averager) -> None:
        """Take part in the passes that other ranks still run, and average what is left."""
        if call is Call.STEP:
            while self._negotiate(call, [averager]) != {Call.STEP}:
                pass
            return
        while self._awaited is not Call.COLLECTIVE:
            if Call.BACKWARD not in self._negotiate(call, [averager]):
                return

    def _negotiate(self, call: Call, averagers: list[Averager]) -> set[Call]:
        """Exchange requests, do what they ask for, and return the calls that the ranks are in."""
        overlapped = self.overlapped
        statuses = {averager.key: averager.status() for averager in averagers}
        own = Request(call, statuses, overlapped is not None and overlapped.has_started)
        text = json.dumps(own, sort_keys=True)
        self._is_open = False  # unless the negotiation succeeds
        if self._awaited is not Call.JOIN:
            with averagers[0].waiting():
                rows = self._gather_until_answered(call, text)
            calls = self._calls_in(rows)
        if self._awaited is Call.JOIN:
            how = advice(
                "with replica_size, give the ranks of a worker equally many steps, and write 'with "
                "optimizer.join():' around the loop. With identical workers, leave "
                'transport="horovod" out, or give all ranks of the job equally many steps',
                "write --replica-size 1, or leave --method out",
            )
            self._transport.give_up(
                "a rank waits in hvd.join() while another rank of its worker goes on training, and "
                f"the two would no longer hold one model; {how}"
            )
        if self._awaited is None and calls & _WAITS:
            calls &= _WAITS
        elif self._awaited is None:
            is_same = bool(rows.eq(rows[0]).all())
            self._serve([text] if is_same else gather_texts(self._transport, text))
        self._is_open = True
        return calls

    def _gather(self, call: Call, value: int) -> Tensor:
        """Return the headers of all ranks, and note whether some have announced a call."""
        rows = self._transport.gather(_header(call, value))
        latest = max(self._calls_in(rows))
        self._awaited = latest if latest >= Call.COLLECTIVE else None
        return rows

    def _gather_until_answered(self, call: Call, text: str) -> Tensor:
        """Gather the headers, and repeat that while other ranks wait for a script's collective.

        This rank stops repeating if it has yet to start such a collective itself.
        """
        deadline = time.monotonic() + self._transport.timeout
        while True:
            rows = self._gather(call, zlib.crc32(text.encode()))
            waits = [(Call(kind), ticket) for kind, ticket in rows.tolist() if kind in _WAITS]
            missing = {kind for kind, ticket in waits if not tickets.is_drawn(ticket)}
            # A rank that only polls may yet bring its gradients, which synchronize() promises.
            leaves = {Call.BACKWARD: _WAITS, Call.SYNCHRONIZE: {Call.WAIT}}.get(call, set())
            if self._awaited is not None or not waits or missing & leaves:
                return rows
            if time.monotonic() > deadline:
                self._transport.give_up(
                    f"a rank has waited {self._transport.timeout:g} s for a collective of Horovod, "
                    "while others wait for its gradients; start that collective on all ranks "
                    "before step(), or wait for it after step()"
                )

    @property
    def can_be_called(self) -> bool:
        """Whether a rank that waits elsewhere can learn that the others negotiate."""
        return isinstance(self._transport, GlooTransport)

    def answer(self, call: Call, ticket: int) -> None:
        """If the other ranks negotiate, tell them for which collective this one waits."""
        transport = self._transport
        is_free = self._is_open and self._awaited is None
        if is_free and isinstance(transport, GlooTransport) and transport.is_called():
            self._is_open = False  # unless the gather succeeds
            self._gather(call, ticket)
            self._is_open = True

    @property
    def _adds_zeros(self) -> bool:
        """Whether ranks may train on while others have joined; Horovod could send them nothing."""
        return self._spans_workers and isinstance(self._transport, GlooTransport)

    def _calls_in(self, rows: Tensor) -> set[Call]:
        """Return the calls in gathered headers, without those of the ranks that add zeros."""
        calls = {Call(each) for each in rows[:, 0].tolist()}
        return calls - {Call.JOIN} if self._adds_zeros else calls

    def _serve(self, texts: list[str]) -> None:
        """Average the gradients that the requests of all ranks call for; collective."""
        requests = [_parse(text) for text in texts if text]  # a joined rank sends an empty text
        keys = [set(request.optimizers) for request in requests]
        chosen = sorted(set.union(*keys)) if set.intersection(*keys) else []
        calls = {request.call for request in requests}
        if (calls == {Call.STEP} and not chosen) or any(k not in self.averagers for k in chosen):
            self._transport.give_up(
                "the ranks of a worker average the gradients of different optimizers; with "
                "replica_size, create the same optimizers on all of them, and call step() of each "
                "in the same order, also where a rank has no gradient for it"
            )
        statuses = {k: [r.optimizers[k] for r in requests if k in r.optimizers] for k in chosen}
        if Call.BACKWARD in calls:
            self._refuse_different_steps(statuses)
        pending = [self.averagers[k] for k in chosen if any(s.is_pending for s in statuses[k])]
        overlapped = self.overlapped
        if overlapped in pending:
            pending.sort(key=lambda averager: averager is not overlapped)
        elif overlapped is not None and any(request.has_started for request in requests):
            overlapped.discard_buckets()
        for averager in pending:
            averager.average()
        if pending and Call.BACKWARD in calls:
            self._largest.append(max(pending, key=lambda averager: averager.predicted_bytes).key)
        elif chosen and not pending and len(calls) == 1 and _are_edited(statuses[chosen[0]]):
            self.averagers[chosen[0]].average_edits()

    def _refuse_different_steps(self, optimizers: dict[str, list[Status]]) -> None:
        """Raise if one rank has finished a step's gradients, and another brings the next step's."""
        for key, statuses in optimizers.items():
            is_repeated = any(status.is_repeated for status in statuses)
            finished = sum(
                status.is_closed or (is_repeated and status.holds_mean) for status in statuses
            )
            if finished and finished > self._count_cleared(key):
                self._transport.give_up(
                    "the ranks of a worker average the gradients of different steps: one has "
                    "finished its backward passes, and another has run a further one; with "
                    "replica_size, skip step() on all ranks of a worker or on none. If they "
                    "accumulate different numbers of batches, set backward_passes_per_step to the "
                    "largest, and under Horovod call optimizer.synchronize() before you clip or "
                    "call scaler.step()"
                )

    def _count_cleared(self, key: str) -> int:
        """Count the ranks that had no batch, and whose last mean ``zero_grad()`` has zeroed."""
        return int(gather_numbers(self._transport, [self.averagers[key].has_cleared()]).sum())

    @contextmanager
    def in_call(self, call: Call) -> Iterator[None]:
        """Tell the other ranks, without waiting for them, that this one is in the script's call.

        A rank with more backward passes then leaves them unaveraged, and comes to that call too.
        Our timeout does not limit that call: rank 0 may be validating alone.
        """
        if call is Call.JOIN and self._adds_zeros and self._is_open:
            self._awaited, self._joined = None, self._tell(call)
            yield
            self.add_zeros(until_all_join=True)
            return
        if self._awaited is not None or not self._is_open:
            yield  # the others' requests were received earlier
            self._awaited = None if self._awaited is call else self._awaited
            return
        pending, rows = self._tell(call)
        if call is Call.JOIN and self._spans_workers:
            pending.wait()  # Horovod cannot complete a gather once a rank has joined
        yield
        pending.wait()
        if call is Call.COLLECTIVE and Call.JOIN in self._calls_in(rows):
            self._awaited = Call.JOIN

    def _tell(self, call: Call) -> tuple[Any, Tensor]:
        header = _header(call)
        with torch.inference_mode(False):  # the backend's own thread writes to it
            rows = torch.zeros(self._transport.size, len(header), dtype=header.dtype, device="cpu")
        return self._transport.start_patient_gather(header, rows), rows

    def add_zeros(self, until_all_join: bool = False) -> None:
        """In ``hvd.join()``, take part in the negotiations that the other ranks have begun."""
        while self._joined is not None and (until_all_join or self._joined[0].is_complete()):
            pending, rows = self._joined
            self._joined = None
            self._is_open = False  # unless the negotiation succeeds
            pending.wait()
            if (calls := self._calls_in(rows)) and max(calls) <= Call.STEP:
                with ExitStack() as stack:
                    for averager in list(self.averagers.values()):
                        stack.enter_context(averager.without_gradients())
                    self._serve(gather_texts(self._transport, ""))
            self._is_open = True
            self._joined = self._tell(Call.JOIN) if calls else None


def coordinators() -> list[Coordinator]:
    """Return the coordinators of all workers to which this rank belongs."""
    return list(_COORDINATORS.values())


def restart() -> None:
    """Forget all coordinators and tickets, to be in the state of a newly started process."""
    _COORDINATORS.clear()
    tickets.restart()


def end_passes() -> None:
    """Tell the coordinators that a backward pass has ended."""
    for coordinator in coordinators():
        coordinator.end_pass()


@contextmanager
def in_scripts_call(call: Call) -> Iterator[None]:
    """Wrap a call that the script makes on all ranks: see :meth:`Coordinator.in_call`."""
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread() and not is_unguarded():
            for coordinator in _COORDINATORS.values():
                stack.enter_context(coordinator.in_call(call))
        with unguarded():
            yield


def unguarded() -> AbstractContextManager[object]:
    """Mark this thread's calls as the package's own, or as parts of one call of the script.

    Under ``consensus-opt run`` they go through the same patched functions as the script's calls.
    """
    return _IS_UNGUARDED.set(True)


def is_unguarded() -> bool:
    """Tell whether this thread is inside :func:`unguarded`."""
    return _IS_UNGUARDED.get()


def _header(call: Call, value: int = 0) -> Tensor:
    """Return the header of a request: the call, and either a ticket or the request's hash.

    The full requests are sent only if the headers of the ranks differ.
    """
    return torch.tensor([call, value], dtype=torch.int64, device="cpu")


def _parse(text: str) -> Request:
    call, optimizers, has_started = json.loads(text)
    statuses = {key: Status(*fields) for key, fields in optimizers.items()}
    return Request(Call(call), statuses, has_started)


def _are_edited(statuses: list[Status]) -> bool:
    return any(status.has_edits for status in statuses) or len({s.written for s in statuses}) > 1
