"""Agree: ranks compare headers before each collective call (contract C3). It assigns nothing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from itertools import chain
from typing import cast

from torch import Tensor

from consensus_opt.errors import RankMismatchError
from consensus_opt.methods.force import Force
from consensus_opt.rounds import finite
from consensus_opt.rounds.context import Context, Participants
from consensus_opt.rounds.handshake import (
    CALLS,
    Agreement,
    Call,
    Header,
    common,
    compare_all,
    compare_neighbours,
    describe,
    fingerprint,
)
from consensus_opt.rounds.monitoring.diagnostics import sample
from consensus_opt.rounds.parameters import Named
from consensus_opt.rounds.state import State
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, raise_on_all_ranks
from consensus_opt.transports.tensors import has_mean, in_memory_order, layout, probes

_AVERAGING = (Call.STEP, Call.AVERAGED, Call.SYNCHRONIZE)


def agree(
    context: Context,
    state: State,
    call: Call,
    parts: Participants,
    beside: str,
    sends: Sequence[list[Tensor]],
    has_agreed: bool,
) -> Agreement:
    """Compare the ranks, and return what all go on with.

    Args:
        context: Of this worker.
        state: Of this worker, with the clock of the call.
        call: What this rank is about to do.
        parts: The parameters that take part.
        beside: Describes what else has to be the same.
        sends: What extensions send with each parameter.
        has_agreed: Whether this rank's clock is known to equal the others'.

    Raises:
        RankMismatchError: On all ranks, if they differ.
        NotFiniteError: On all ranks, if one would spoil the others.
    """
    transport, diagnostics, is_step = context.transport, context.diagnostics, call is Call.STEP
    watches = diagnostics.watched is not None and (is_step or state.clock == 0)
    not_finite, sent = 0, list(chain(*sends))
    if call in (*_AVERAGING, Call.ENDED) and transport.size > 1:
        not_finite = finite.count(parts.x.tensors + sent, parts.probes + (sent and probes(sent)))
    own = Header(
        fingerprint(parts.text),
        CALLS.index(call),
        state.clock,
        state.exchanges,
        context.engine.lr(),
        fingerprint(beside),
        diagnostics.changed(parts.x.rows) if watches else 0,
        diagnostics.pace.take(state.clock) if is_step else 0.0,
        not_finite,
    )
    may_be_local = is_step and has_agreed and not context.takes_plain_mean
    mixing = _neighbourhood(context, state) if may_be_local else None
    with _with_pieces(context, own) if context.shards.size > 1 else nullcontext():
        if mixing is None:
            agreed = compare_all(transport, own, parts.text, beside)
        else:
            agreed = compare_neighbours(cast(PointToPoint, transport), own, mixing)
        headers = {transport.rank: own} | agreed.headers
        if agreed.call in _AVERAGING and any(each.not_finite for each in headers.values()):
            finite.name_workers(context, headers, parts.x, all_know=mixing is None)
    if is_step and not transport.batch:
        diagnostics.compare(transport.rank, own, agreed.headers)
    elif call is not Call.START:
        diagnostics.check_steps(own, agreed.headers)
    return agreed


def _neighbourhood(context: Context, state: State) -> MixingMatrix | None:
    """Return the round's graph, if a rank needs to know nothing of ranks beyond its neighbours."""
    method, transport = context.method, context.transport
    if not (isinstance(transport, PointToPoint) and transport.local_headers):
        return None
    matrices = method.average.matrices(transport.size, state.exchanges)
    if matrices is None or context.join is not None or context.shards.size > 1:
        return None
    sends_state = method.state in ("average", "control_variates")  # which some rank may lack
    needs_all = method.timing.uses_lr or method.force != Force() or sends_state
    is_by_time = context.diagnostics.pace.given is not None
    return None if needs_all or is_by_time else matrices[0]


@contextmanager
def _with_pieces(context: Context, own: Header) -> Iterator[None]:
    """Let the block fail on all pieces of a replica or on none; then compare the pieces."""
    with raise_on_all_ranks(context.shards, "agree with the other replicas"):
        yield
    worker = context.transport.rank
    same = describe({"worker": worker, "method": context.method, "join": context.join})
    try:
        compare_all(context.shards, Header(fingerprint(same), own.call, own.clock, 0, 0.0), same)
    except RankMismatchError as error:
        raise RankMismatchError(
            f"among the {context.shards.size} ranks of one replica, {error}"
        ) from error


def layouts(context: Context, kind: str, tensors: Named) -> dict[str, str]:
    """Describe tensors that all ranks must have, in any order."""
    return {f"{kind} #{n}": layout(tensors[n], context.transport.batch) for n in sorted(tensors)}


def sent_by_all(context: Context, sends: Sequence[list[Tensor]]) -> list[list[Tensor]]:
    """Leave out parameters for which some rank has no optimizer state yet; a collective call."""
    rows = gather_numbers(context.transport, [len(each) for each in sends])
    return [each for each, alike in zip(sends, (rows == rows[0]).all(0), strict=True) if alike]


def with_order(context: Context, names: set[str]) -> Context:
    """Return the context with one order of parameters for all ranks; a collective call."""
    order = common(context.transport.levels(), context.inventory.shared())
    if missing := names.difference(order):
        context.transport.give_up(
            f"some ranks of a worker lack the parameters {sorted(missing)}; build model and "
            "optimizer from the same arguments on every rank"
        )
    return replace(context, order={name: i for i, name in enumerate(order)})


def with_whole(context: Context) -> Context:
    """Return the context with the parameters that are equal on all pieces; a collective call.

    A constant tensor proves nothing: the pieces of a bias of zeros are equal too.
    """
    rows = _rows(context.inventory.shared())
    marks = [f"{sample([row])} {name}" for name, row in rows.items() if (row != row[:1]).any()]
    names = [mark.partition(" ")[2] for mark in common([context.shards], marks)]
    return replace(context, whole=common([context.transport], names))


def check_order(context: Context) -> None:
    """Raise where ranks hold the same nameless parameters in different orders; collective."""
    marks = [str(sample([row])) for row in _rows(context.inventory.shared()).values()]
    levels = context.transport.levels()
    if common(levels, [" ".join(sorted(marks))]) and not common(levels, [" ".join(marks)]):
        raise RankMismatchError(
            "ranks hold the same parameters in different orders, as when groups are built from a "
            "set, and layers would be averaged with other layers; write ConsensusOptimizer(..., "
            "model=model), which matches them by name, or build the groups from sorted(names)"
        )


def _rows(tensors: Named) -> Named:
    return {name: in_memory_order(t).reshape(-1) for name, t in tensors.items() if has_mean(t)}
