"""The header that opens each collective call, and how headers are compared (contract C3).

Each rank describes what must be identical everywhere: the method, and the shapes and dtypes of what
is averaged. Its *header* is a short row of numbers, with hashes of these descriptions, the call
that the rank is making, and its *clock* (the number of steps so far). All ranks gather all headers,
so they all reach the same verdict. Only if hashes differ do they gather the descriptions too, to
name the difference.
"""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from enum import Enum
from functools import lru_cache
from operator import attrgetter
from typing import NamedTuple

from consensus_opt.advice import DIVERGING_RANKS, advice
from consensus_opt.errors import RankMismatchError
from consensus_opt.methods.link import LinkSample, RoundTimes
from consensus_opt.topology.mixing_matrix import Matrix
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, gather_texts
from consensus_opt.transports.transport import Transport


class Call(Enum):
    """What a rank is about to do."""

    START = "the start of training"
    STEP = "step()"
    AVERAGED = "averaged() or eval()"
    SYNCHRONIZE = "synchronize()"
    DISTANCE = "consensus_distance()"
    MEAN_OF = "mean_of()"
    ENSEMBLE = "ensemble()"
    ASK = "step(), if all ranks have data"
    ENDED = "the end of its data"
    SAVE = "saving a checkpoint"
    SAVE_MEAN = "checkpoint.save_mean()"
    LOAD = "loading a checkpoint"
    LOOP = "steps(), at its end or to admit a node"
    SET_METHOD = "set_method()"


CALLS = list(Call)
FILE_CALLS = (Call.SAVE, Call.SAVE_MEAN, Call.LOAD)
"""For these calls, only the call itself has to match: a load may remove the other differences."""
_NEED_DATA = (Call.MEAN_OF, Call.ENSEMBLE, Call.SET_METHOD, *FILE_CALLS)
"""Calls that a rank cannot shadow in ``join()`` after it has run out of data."""
_COMPARED = attrgetter("call", "fingerprint", "extra")


class Header(NamedTuple):
    """What a rank tells all others before a collective call. Hashes fit into a float64.

    Attributes:
        fingerprint: Hash of what must be identical on all workers.
        call: Index into ``CALLS``.
        lr: Largest learning rate of the parameter groups.
        extra: Hash of what the call sends beside the parameters.
        sample: Checksum of some values of parameters or gradients, for the diagnostics.
        step_time: Seconds that a step took this rank, without waiting.
        busy_time: ``step_time`` without the time in the script's own collective calls.
        not_finite: What ``finite.count`` says of the parameters; 0 if all are finite.
        replica: Hash of what must be identical on the ranks of one worker.
        is_ahead: Whether the rank has sent the round's payload without waiting for the headers.
        notes: Checksum of what the diagnostics have noted, such as buffers that change in training.
        parts: The number of parts in the payload that was sent ahead.
        bits: The bits per parameter of that payload.
        is_resent: Whether this is a loaded streamed round, which is sent again before an update.
        is_launch: Whether this is a background round, which is launched after an update.
        common_model: A field of ``ScriptCheck``, as is ``discarded_passes``.
        risk: The worst ``Risk`` that the rank has found.
        frozen: A sketch of frozen weights that have changed, or 0.
        header_seconds: This field and all later ones are the ``RoundTimes`` of the previous round.
    """

    fingerprint: int
    call: int
    clock: int
    exchanges: int
    lr: float
    extra: int = 0
    sample: int = 0
    step_time: float = 0.0
    busy_time: float = 0.0
    not_finite: int = 0
    replica: int = 0
    is_ahead: bool = False
    notes: int = 0
    parts: int = 0
    bits: int = 1
    is_resent: bool = False
    is_launch: bool = False
    common_model: int = 0
    discarded_passes: int = 0
    risk: int = 0
    frozen: float = 0.0
    header_seconds: float = 0.0
    payload_seconds: float = 0.0
    payload_bytes: float = 0.0
    trips: float = 0.0
    overlaps: bool = False

    @property
    def round_times(self) -> RoundTimes:
        return RoundTimes._make(self[-len(RoundTimes._fields) :])


class Agreement(NamedTuple):
    """The values that all ranks continue with after a handshake.

    Attributes:
        call: What the ranks are about to do; ``ENDED`` if no rank has more data.
        clock: The largest clock, so that a worker that restarted from an older state catches up.
        exchanges: The exchange count of the worker with that clock.
        lr: Learning rate of the first worker that has data.
        clocks_match: Whether all workers with data had the same clock and exchange count.
        ended: The workers without more data.
        extras_match: Whether all workers send the same extra tensors with the parameters.
        is_void: Whether some workers have sent a payload before the headers arrived, and that
            payload does not fit the agreement.
        is_resent_alone: Whether the payload is void because only some workers have loaded a state.
        measurements: What streaming measures, shape ``(workers, shards, ranks of a node, k)``.
        link: The times of the round before, if the method needs them.
        risk: The worst ``Risk`` that any rank has found.
    """

    call: Call
    clock: int
    exchanges: int
    lr: float
    clocks_match: bool = True
    ended: tuple[int, ...] = ()
    extras_match: bool = True
    is_void: bool = False
    is_resent_alone: bool = False
    measurements: Matrix | None = None
    link: LinkSample | None = None
    risk: int = 0


class Difference(NamedTuple):
    """A header field in which ``ranks`` differ, either inside one worker or across workers."""

    field: str
    ranks: range
    is_inside_worker: bool


Description = Mapping[str, object]
"""The values that must be identical on all ranks, by the names that an error message uses."""


def describe(description: Description) -> str:
    """Return a description as text, without memory addresses."""
    text = json.dumps({name: str(value) for name, value in description.items()})
    return re.sub(r" at 0x[0-9a-f]+", "", text)


@lru_cache(maxsize=16)
def fingerprint(text: str) -> int:
    """Return a hash of 52 bits."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") >> 12


def common(transports: Iterable[Transport], texts: Iterable[str]) -> list[str]:
    """Return the texts that all ranks have; collective.

    If all ranks pass the same list, its order is kept. Otherwise the result is sorted.
    """
    own = list(texts)
    for transport in transports:
        text = json.dumps(own)
        if len(set(gather_numbers(transport, [fingerprint(text)]).flatten().tolist())) > 1:
            own = sorted(set(own).intersection(*map(json.loads, gather_texts(transport, text))))
    return own


def agreement(workers: Sequence[Header]) -> Agreement:
    """Compute the agreement from one header of each worker."""
    calls = [CALLS[int(header.call)] for header in workers]
    ended = tuple(m for m, call in enumerate(calls) if call is Call.ENDED)
    busy = [header for m, header in enumerate(workers) if m not in ended]
    first = (busy or workers)[0]
    clock, exchanges = max((header.clock, header.exchanges) for header in workers)
    call = CALLS[int(first.call)]
    return Agreement(
        call,
        int(clock),
        int(exchanges),
        first.lr,
        clocks_match=len({(header.clock, header.exchanges) for header in busy}) <= 1,
        ended=ended,
        extras_match=len({each.extra for each in (workers if call is Call.STEP else busy)}) <= 1,
    )


def first_difference(headers: Sequence[Header], workers: int) -> Difference | None:
    """Return the first difference between the headers of all ranks, or None if they agree.

    The header of rank ``r`` of worker ``m`` is ``headers[r * workers + m]``.
    """
    if len(set(map(_COMPARED, headers))) == 1 and all(
        len({header.replica for header in headers[m::workers]}) == 1 for m in range(workers)
    ):
        return None
    across = [range(start, start + workers) for start in range(0, len(headers), workers)]
    inside = [range(m, len(headers), workers) for m in range(workers)] if len(across) > 1 else []
    for ranks in (*across, *inside):
        if not _calls_match({CALLS[int(headers[rank].call)] for rank in ranks}):
            return Difference("call", ranks, ranks not in across)
    if CALLS[int(headers[0].call)] in FILE_CALLS:
        return None
    for ranks in across:
        if len({headers[rank].fingerprint for rank in ranks}) > 1:
            return Difference("fingerprint", ranks, False)
        agreed = agreement(headers[ranks.start : ranks.stop])
        if not agreed.extras_match and agreed.call is not Call.STEP:
            return Difference("extra", ranks, False)
    for ranks in inside:
        if len({headers[rank].replica for rank in ranks}) > 1:
            return Difference("replica", ranks, True)
    return None


def _calls_match(calls: set[Call]) -> bool:
    is_unanswered = Call.ENDED in calls and not calls.isdisjoint(_NEED_DATA)
    return len(calls - {Call.ENDED}) <= 1 and not is_unanswered


def explain(
    difference: Difference, headers: Sequence[Header], texts: Sequence[str]
) -> RankMismatchError:
    """Return the error that explains a difference.

    ``texts`` has each rank's description behind the hash that differs. It is not needed if the
    ranks differ in their calls.
    """
    calls = [CALLS[int(headers[rank].call)] for rank in difference.ranks]
    if difference.field == "call":
        odd = _minority(calls)
        message = _different_calls(calls)
    else:
        found = [texts[rank] for rank in difference.ranks]
        if difference.field == "extra":  # ranks without data send nothing extra
            usual = next(t for t, call in zip(found, calls, strict=True) if call is not Call.ENDED)
            found = [usual if c is Call.ENDED else t for t, c in zip(found, calls, strict=True)]
        odd = _minority(found)
        message = _different_texts(found, odd)
    if not difference.is_inside_worker:
        return RankMismatchError(message, ranks=odd)
    where = f"among the {len(calls)} ranks of one replica"
    return RankMismatchError(f"{where}, {message}", ranks=(difference.ranks.start,))


def _minority(values: Sequence[Hashable]) -> tuple[int, ...]:
    ((usual, _),) = Counter(values).most_common(1)
    return tuple(rank for rank, value in enumerate(values) if value != usual)


def _different_calls(calls: list[Call]) -> str:
    each = ", ".join(f"rank {m}: {call.value}" for m, call in enumerate(calls))
    how = advice(
        "make them on all ranks, outside 'if rank == 0'. If ranks have different numbers of "
        "batches, write 'with optimizer.join():' around the loop. If they stop early, let all "
        "decide together: 'if optimizer.mean_of(value) < limit:'",
        f"all ranks need equally many steps. {DIVERGING_RANKS}",
    )
    return f"ranks are in different calls ({each}), and all of these are collective: {how}"


def _different_texts(texts: list[str], odd: tuple[int, ...]) -> str:
    """Say which ranks differ from the majority, and in what."""
    usual = next(text for rank, text in enumerate(texts) if rank not in odd)
    expected = json.loads(usual)
    found = json.loads(texts[odd[0]])
    name = next(name for name in {**expected, **found} if expected.get(name) != found.get(name))
    counts = [_count(description, name.split(" #")[0]) for description in (found, expected)]
    if counts[0] != counts[1]:
        difference = f"{counts[0]} instead of {counts[1]}"
    else:
        difference = f"'{name}: {found.get(name)}' instead of '{name}: {expected.get(name)}'"
    return (
        f"ranks {list(odd)} differ from the other {len(texts) - len(odd)}: rank {odd[0]} has "
        f"{difference}. All ranks need the same model, parameter groups, method, total_steps, "
        "broadcast, buffers= and join(): build them from the same arguments on every rank, give "
        "model= where the order of parameters may differ, and change requires_grad in the same step"
    )


def _count(description: Description, kind: str) -> str:
    count = sum(name.split(" #")[0] == kind for name in description)
    return f"{count} {kind}s"
