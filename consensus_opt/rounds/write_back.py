"""Rounds in the background: they mix copies, so that the model can compute and be saved."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import count, repeat
from typing import cast

import torch
from torch import Tensor

from consensus_opt.methods.method import Method
from consensus_opt.methods.parts import Parts
from consensus_opt.rounds.buffers import Kept
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.flight import Flight
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.state import State
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.compression import HALF, Arrived, Compression
from consensus_opt.transports.differences import to_differences
from consensus_opt.transports.pipeline import Stream, mixed, weighted
from consensus_opt.transports.transport import Pending


class BackgroundFlight(Flight):
    """A round that mixes copies, in the reused memory of ``copies``, while the worker computes.

    With a ``snapshot``, the parameters may change meanwhile: the round mixes the snapshot, and adds
    what it changed. Without one, its result replaces the parameters.
    """

    def __init__(
        self,
        context: Context,
        state: State,
        plan: Plan,
        parameters: Buckets,
        snapshot: Buckets | None,
        copies: Kept,
    ) -> None:
        super().__init__(context, state, plan, parameters)
        self._parameters, self._snapshot, self._originals = parameters, snapshot, self._kept
        self._copy(state, copies)
        self.accept_writes()

    def _copy(self, state: State, copies: Kept) -> None:
        """Copy all that the messages change."""
        self.x = copies.copy_of("", self._snapshot or self._parameters)
        self._kept = {name: copies.copy_of(name, each) for name, each in self._kept.items()}
        self._before = [each.copy() for each in state.compressions]

    def _start(self) -> None:
        used = (row for each in (self.x, *self._kept.values()) for row in each.rows)
        self._stream.travel(self._context.transport, self.x.device, used)

    def saved(self, launched: State) -> State:
        """Return the state from which a resumed run repeats this round."""
        return launched._replace(compressions=self._before)

    def accept_writes(self) -> None:
        """Take the parameters for unchanged: ``averaged()`` has restored their values."""
        self._versions = [tensor._version for tensor in self._parameters.tensors]

    def check_unchanged(self) -> None:
        """Raise ``RuntimeError`` where the result would overwrite what the user has written."""
        versions = [tensor._version for tensor in self._parameters.tensors]
        if self._snapshot is None and versions != self._versions:
            raise RuntimeError(
                f"parameters were changed after step {self.plan.clock - 1}, while a round was on "
                "its way that would overwrite them; load models before optimizer.step(), or write "
                "delay=2 in place of overlap=True, which adds what a round has changed"
            )

    @contextmanager
    def applying(self) -> Iterator[Buckets]:
        parameters = self._current()
        if self._snapshot is not None and self.x.rows:
            torch._foreach_sub_(parameters.rows, self._snapshot.rows)
            try:
                self._finish()
                yield parameters
            finally:
                torch._foreach_add_(parameters.rows, self.x.rows)
        else:
            self._finish()
            yield parameters
            parameters.copy_(self.x)
        parameters.store()

    def _current(self) -> Buckets:
        parameters = self._parameters
        if not parameters.is_current(parameters.tensors):  # ``p.data = ...`` has moved values
            parameters = self._context.cut(parameters.tensors)
        parameters.load()
        return parameters

    def _finish(self) -> None:
        for name, original in self._originals.items():
            original.copy_(self._kept[name])


class CompressedFlight(BackgroundFlight):
    """A round whose result arrives in the references of compression, and needs no copy to hold it.

    References change in place. So a checkpoint waits for the messages, and a resumed run does not
    send them again.
    """

    def _copy(self, state: State, copies: Kept) -> None:
        self.x = self._snapshot or copies.copy_of("", self._parameters)

    def launch(self, state: State, sends: Sequence[Tensor]) -> None:
        self._compressions = state.compressions
        self._stream = Stream(self._buckets(state), self._context.transport.window)
        self._start()

    def _buckets(self, state: State) -> Iterator[Iterator[Pending]]:
        if not (state.launched and state.launched.has_arrived):
            yield from map(self._send, count(), self._compressions)

    def _send(self, number: int, compression: Compression) -> Iterator[Pending]:
        plan, values = self.plan, self.x.read(number)
        if plan.weight is not None and plan.push == 0:
            values = weighted(values, plan.weight)
        across, part, _ = self._context.transport.share(values, values)
        return compression.send(across, part, plan.matrices[0] if plan.matrices else None)

    def saved(self, launched: State) -> State:
        try:
            arrived = bool(self._compressions) and (launched.has_arrived or self._stream.settle())
        except RuntimeError:  # a peer has failed, which the next step reports
            return launched._replace(compressions=())
        return launched._replace(compressions=self._compressions, has_arrived=arrived)

    def _finish(self) -> None:
        arrived = [Arrived(each.kind, each.kept) for each in self._compressions]
        Stream(map(self._transfer, count(), arrived), 1).land()


class PartFlight(CompressedFlight):
    """A round of one part of the parameters, compressed or not, which adds what it has changed."""

    def _copy(self, state: State, copies: Kept) -> None:
        self._parts = cast(Parts, self._context.method.parts)
        parts = self._parameters.parts(self._parts.number)
        self._turn, self._is_hard = state.exchanges % len(parts), False
        self._first = sum(map(len, parts[: self._turn]))  # its first bucket among those of all
        part, self._half = parts[self._turn], HALF.get(self._context.method.compress or "")
        self._values = copies.room("values", part, self._half)
        self._changes = self._values if self._half else copies.room("changes", part)
        for views, values in zip(part.views, self._values, strict=True):
            torch._foreach_copy_(_like(views, values), views)

    def _start(self) -> None:
        self._stream.travel(self._context.transport, self.x.device, self._values + self._changes)

    def _buckets(self, state: State) -> Iterator[Iterator[Pending]]:
        own = self._compressions[self._first :]
        if state.launched and state.launched.has_arrived:
            own = [Arrived(each.kind, each.kept) for each in own]
        yield from map(self._transfer, range(len(self._values)), own or repeat(None))

    def _transfer(self, number: int, compression: Compression | None) -> Iterator[Pending]:
        values, change = self._values[number], self._changes[number]
        transport = self._context.transport
        if self._half:
            across, share, _ = transport.share(values, values)
            yield from to_differences(across, share)
            transport.put_together(values)
        else:
            yield from mixed(transport, values, change, None, compression)
            change.sub_(values).nan_to_num_(0.0, 0.0, 0.0)  # the infinities of a mask stay

    def check_unchanged(self) -> None:
        """Allow all writes: none is overwritten."""

    accept_writes = check_unchanged

    @contextmanager
    def applying(self) -> Iterator[Buckets]:
        parameters = self._current()
        part = parameters.parts(self._parts.number)[self._turn]
        for views, change in zip(part.views, self._changes, strict=True):
            changes = _like(views, change.to(views[0].dtype))
            torch._foreach_add_(views, changes, alpha=self._parts.pull)
        yield parameters
        parameters.store()


def _like(views: list[Tensor], bucket: Tensor) -> tuple[Tensor, ...]:
    return torch.split(bucket, [view.shape[-1] for view in views], dim=-1)


def flight_of(method: Method, plan: Plan) -> type[BackgroundFlight]:
    """Return the class of a planned round that does not mix the parameters in place."""
    if method.parts is not None:
        return PartFlight
    is_one_message = plan.matrices is None or (method.compresses_over and len(plan.matrices) == 1)
    return CompressedFlight if method.compress and is_one_message else BackgroundFlight
