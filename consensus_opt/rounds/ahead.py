"""Streamed rounds send their payload ahead of the check between ranks, so that no step waits.

A rank goes ahead only with the layout that all ranks agreed on in the last round. A rank that has
changed anything, or is in another call, waits for the headers. If they show that others went ahead
with a round that cannot count, it sends a filler of the agreed layout. So every message finds its
match, and the result is discarded. Then all ranks raise the check's error, or repeat the round.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from consensus_opt.methods import Method
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.flight import Flight
from consensus_opt.rounds.handshake import Header
from consensus_opt.rounds.plan import plan
from consensus_opt.rounds.state import State
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.compressors import Compressor


class Layout(NamedTuple):
    """All that decides the messages of streamed rounds; it is kept in ``Transport.agreed``."""

    method: Method
    x: Buckets
    compressors: Sequence[Compressor]


def note_layout(context: Context, state: State, x: Buckets) -> None:
    """Remember what a round was launched with, if it is of a kind that may go ahead."""
    if context.write_back.adds_differences:  # only such a round is discarded without a trace
        context.transport.agreed = Layout(context.method, x, state.compressors)


def can_go_ahead(context: Context, state: State, x: Buckets) -> bool:
    """Tell whether the next round has the agreed layout, and a thread can wait for its check."""
    agreed, transports = context.transport.agreed, (context.transport, context.shards)
    if agreed is None or agreed.x is not x or list(agreed.compressors) != list(state.compressors):
        return False
    has_thread = all(t.takes_threads or t.waits_on_device for t in transports if t.size > 1)
    needs_headers_now = context.diagnostics.watched is not None or context.timer.given is not None
    return has_thread and context.transport.size > 1 and not needs_headers_now


def send_filler(context: Context, headers: Sequence[Header]) -> None:
    """Match the messages of the ranks that went ahead."""
    method, x, compressors = context.transport.agreed
    turn = next(int(header.exchanges) for header in headers if header.is_ahead)
    context = replace(context, method=method)
    state = State(BufferStore(), exchanges=turn, compressors=compressors)
    write_back = context.write_back(x, None, BufferStore())
    flight = Flight(context, state, plan(context, state, x), write_back)
    flight.launch()
    flight.wait()
