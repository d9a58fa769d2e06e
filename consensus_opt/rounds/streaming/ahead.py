"""Streamed rounds send their payload ahead of the check between ranks, so that no step waits.

This is speculative: a rank sends early only with the layout that all ranks agreed on in the last
round. A rank whose layout has changed, or that is in another call, waits for the headers. If they
show that others sent an invalid round, it sends a dummy payload of the agreed layout, so that every
message is matched. All ranks discard the result, and raise the check's error or repeat the round.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from consensus_opt.compression.parameters import AnyCompressor
from consensus_opt.methods import Method
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.pending_round import PendingRound
from consensus_opt.rounds.plan import plan
from consensus_opt.rounds.state import RoundState
from consensus_opt.rounds.streaming import parts
from consensus_opt.rounds.write_back import write_back_for
from consensus_opt.transports.buckets import Buckets
from consensus_opt.worker.handshake import Header


class AgreedLayout(NamedTuple):
    """What determines the message sizes of streamed rounds; it is kept in ``Transport.agreed``."""

    method: Method
    x: Buckets
    compressors: Sequence[AnyCompressor]


def can_go_ahead(context: RoundContext, state: RoundState, x: Buckets) -> bool:
    """Tell whether the next round has the agreed layout, and a thread can wait for its check."""
    agreed = context.transport.agreed
    if agreed is None or list(agreed.compressors) != list(state.compressors):
        return False
    if not agreed.x.has_layout_of(x):
        return False
    has_thread = all(
        t.starts_in_thread and (t.takes_threads or t.waits_on_device)
        for t in (context.transport, context.shards)
        if t.size > 1
    )
    needs_headers_now = context.diagnostics.watched is not None or context.timer.given is not None
    return has_thread and context.transport.size > 1 and not needs_headers_now


def send_filler(context: RoundContext, headers: Sequence[Header]) -> None:
    """Send a dummy payload that matches the messages of the ranks that sent ahead."""
    if (ahead := next((header for header in headers if header.is_ahead), None)) is None:
        return
    method, x, compressors = context.transport.agreed
    context = replace(context, method=method)
    state = RoundState(exchanges=int(ahead.exchanges), compressors=compressors)
    write_back = write_back_for(method, background=True)(x, None, BufferStore())
    part = parts.part_of(context, state)
    part = part._replace(size=int(ahead.parts), steps=1, bits=int(ahead.bits))
    pending = PendingRound(context, state, plan(context, state, x, part), write_back)
    pending.launch()
    pending.wait()
