"""How ranks find out that they differ before it can hurt (contract C3).

Each rank describes what must be the same everywhere: the method, and the shapes and dtypes of what
is averaged. A short *header* opens each call, and carries a hash of that: between all ranks where
all average, between neighbours where only they do. A difference raises the same error on all.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from enum import Enum
from functools import lru_cache
from typing import NamedTuple

import torch

from consensus_opt.errors import RankMismatchError
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, gather_texts
from consensus_opt.transports.transport import Transport


class Call(Enum):
    """What a rank is about to do."""

    START = "the start of training"
    STEP = "step()"
    AVERAGED = "averaged(), eval() or checkpoint.save()"
    SYNCHRONIZE = "synchronize()"
    DISTANCE = "consensus_distance()"
    MEAN_OF = "mean_of()"
    ENSEMBLE = "ensemble()"
    ASK = "step(), if all ranks have data"
    ENDED = "the end of its data"


CALLS = list(Call)


class Header(NamedTuple):
    """What a rank says before it averages.

    Attributes:
        fingerprint: Hash of the description, below 2^53 so that fp64 carries it.
        call: Index into ``CALLS``.
        clock: Calls of ``step()`` so far.
        exchanges: Exchanges so far: the phase of a time-varying topology.
        lr: Largest learning rate of the parameter groups.
        extra: Hash of what is sent beside the parameters.
        sample: Of the parameters, for the diagnostics.
        pace: Seconds that this rank took for a step; nothing is decided by it.
        not_finite: What ``finite.count`` says of the parameters; 0 if all are finite.
    """

    fingerprint: int
    call: int
    clock: int
    exchanges: int
    lr: float
    extra: int = 0
    sample: int = 0
    pace: float = 0.0
    not_finite: int = 0


class Agreement(NamedTuple):
    """What all ranks go on with.

    Attributes:
        call: What they are about to do; ``ENDED`` where no rank has more data.
        clock: That of the rank that is furthest, so that a rank that restarted from an older state
            joins the others; so are ``exchanges``.
        exchanges: The phase of the topology.
        lr: Learning rate of the first rank that has data.
        headers: Those of the ranks.
        together: Whether all ranks with data were equally far.
        ended: The ranks without more data.
        alike: Whether the same is sent beside the parameters on all ranks.
    """

    call: Call
    clock: int
    exchanges: int
    lr: float
    headers: dict[int, Header]
    together: bool = True
    ended: tuple[int, ...] = ()
    alike: bool = True


Description = Mapping[str, object]
"""What must be the same on all ranks, by its name."""


def describe(description: Description) -> str:
    """Return a description as text, without memory addresses."""
    text = json.dumps({name: str(value) for name, value in description.items()})
    return re.sub(r" at 0x[0-9a-f]+", "", text)


@lru_cache(maxsize=16)
def fingerprint(text: str) -> int:
    """Return 52 bits that differ when texts do."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") >> 12


def common(transports: Iterable[Transport], texts: Iterable[str]) -> list[str]:
    """Return the texts that all ranks have: in their order if that is the same, else sorted."""
    own = list(texts)
    for transport in transports:
        text = json.dumps(own)
        if len(set(gather_numbers(transport, [fingerprint(text)]).flatten().tolist())) > 1:
            own = sorted(set(own).intersection(*map(json.loads, gather_texts(transport, text))))
    return own


def compare_all(transport: Transport, header: Header, text: str, extra: str = "") -> Agreement:
    """Compare headers among all ranks; return what all go on with.

    The header has hashes of ``text`` and of ``extra``, which may differ in a step.

    Raises:
        RankMismatchError: On every rank, if descriptions or calls differ. Names the ranks that
            differ from the majority, and what differs.
    """
    rows = [Header(*row) for row in gather_numbers(transport, list(header)).tolist()]
    if len({row.fingerprint for row in rows}) > 1:
        raise _mismatch(gather_texts(transport, text))
    calls = [CALLS[int(row.call)] for row in rows]
    busy = [m for m, call in enumerate(calls) if call is not Call.ENDED]
    if len({calls[m] for m in busy}) > 1:
        raise _different_calls(calls)
    call = calls[busy[0]] if busy else Call.ENDED
    concerned = range(len(rows)) if call is Call.STEP else busy
    alike = len({rows[m].extra for m in concerned}) <= 1
    if not alike and call is not Call.STEP:
        texts = gather_texts(transport, extra)
        raise _mismatch([texts[m] if m in busy else texts[busy[0]] for m in range(len(rows))])
    first = rows[busy[0] if busy else 0]
    return Agreement(
        call=call,
        clock=int(max(row.clock for row in rows)),
        exchanges=int(max((row.clock, row.exchanges) for row in rows)[1]),
        lr=first.lr,
        together=len({(rows[m].clock, rows[m].exchanges) for m in busy}) <= 1,
        ended=tuple(m for m in range(len(rows)) if m not in busy),
        alike=alike,
        headers=dict(enumerate(rows)),
    )


def compare_neighbours(transport: PointToPoint, header: Header, mixing: MixingMatrix) -> Agreement:
    """Compare headers with the ranks from which this one receives; return what it goes on with.

    Raises:
        RankMismatchError: Soon on every rank. Names the first neighbour that differs, and how.
    """
    own = torch.tensor(header, dtype=torch.float64, device="cpu")
    rows = [Header(*row) for row in transport.gather_neighbours(own, mixing).tolist()]
    found = {
        peer: row for (peer, _), row in zip(mixing.receives(transport.rank), rows, strict=True)
    }
    for peer, row in found.items():
        if row.fingerprint != header.fingerprint:
            transport.give_up(
                f"rank {peer} has other parameters or another method than rank {transport.rank}; "
                "call add_param_group and change requires_grad in the same step on all ranks"
            )
        if row.clock != header.clock:
            transport.give_up(
                f"rank {peer} is at step {int(row.clock)} and rank {transport.rank} at step "
                f"{header.clock}; load the same step on all ranks, and call step() equally often"
            )
    return Agreement(Call.STEP, header.clock, header.exchanges, header.lr, found)


def _different_calls(calls: list[Call]) -> RankMismatchError:
    each = ", ".join(f"rank {m}: {call.value}" for m, call in enumerate(calls))
    return RankMismatchError(
        f"ranks are in different calls ({each}), and all of these are collective: make them on all "
        "ranks, outside 'if rank == 0'. If ranks have different numbers of batches, write 'with "
        "optimizer.join():' around the loop. If they stop early, let all decide alike: 'if "
        "optimizer.mean_of(value) < limit:'"
    )


def _mismatch(texts: list[str]) -> RankMismatchError:
    """Say which ranks differ from the majority, and in what."""
    usual = Counter(texts).most_common(1)[0][0]
    odd = [rank for rank, text in enumerate(texts) if text != usual]
    expected, found = json.loads(usual), json.loads(texts[odd[0]])
    names = [name for name in {**expected, **found} if expected.get(name) != found.get(name)]
    kinds = [_count(description, names[0].split(" #")[0]) for description in (found, expected)]
    if kinds[0] != kinds[1]:
        difference = f"{kinds[0]} instead of {kinds[1]}"
    else:
        name = names[0]
        difference = f"'{name}: {found.get(name)}' instead of '{name}: {expected.get(name)}'"
    return RankMismatchError(
        f"ranks {odd} differ from the other {len(texts) - len(odd)}: rank {odd[0]} has "
        f"{difference}. All ranks need the same model, parameter groups, method, total_steps, "
        "broadcast, buffers= and join(): build them from the same arguments on every rank, give "
        "model= where the order of parameters may differ, and change requires_grad in the same step"
    )


def _count(description: Description, kind: str) -> str:
    count = sum(name.split(" #")[0] == kind for name in description)
    return f"{count} {kind}s"
