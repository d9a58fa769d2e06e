"""The methods that accuracy allows, from the exact all-reduce to the smallest budget.

Which rungs there are follows from the losses in our benchmarks (docs/results.md). Of their times
only arithmetic is known here: the bytes of a step, divided by the bandwidth.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from consensus_opt.autotune.optimizers import RISKS
from consensus_opt.compression.parameters import LOW_RANK, ONE_BIT
from consensus_opt.compression.parameters.matrices import MAX_SHARE
from consensus_opt.methods import Method, recipes
from consensus_opt.methods.auto import MAX_GAP
from consensus_opt.methods.method import EXACT_BITS
from consensus_opt.methods.tuning import LINK_FILL

EXACT, QUANTIZED, STREAMING, OVERLAP = "exact", "4 bits", "streaming", "no blocking"
FRUGAL = "2 bits"
LEAD = 1.03
"""Accuracy comes first: a rung has to be faster than those above it by this factor."""
FP32_BYTES, QUANTIZED_BYTES, FRUGAL_BYTES, SIGN_BYTES = 4, 4.25 / 8, 2.25 / 8, 1.06 / 8
"""What a value takes in a message, with its share of its block's scale."""
BACKWARD = 2 / 3
"""The share of a step that is its backward pass; no gradient can be sent before that begins."""
STREAMING_GAPS = {"Adam": 0.005, "Muon": 0.02, "SGD": 0.03}
"""By how much the default control has ended above DDP's loss, for each kind of optimizer."""
COPIES: dict[str | None, float] = {None: 0.0, ONE_BIT: 1.2, LOW_RANK: 2.0}
"""The fp32 copies of the model that local steps add to a rank's memory, by their messages."""
_TOLERANCE = 3
_TOLERANCE_GAPS = {"Adam": 0.06, "Muon": 0.06, "SGD": 0.1}
_TOLERANT_SHARE = 1 / 3
"""With that tolerance, two workers have sent about this share of all signs in a step."""
_LEAST_SIGNS, _BUDGET_GAP = 0.5, 0.02
"""The least share of a budget for signs, and its gap with Adam. A quarter nears the default gap."""
_LOW_RANK_SHARE, _LOW_RANK_PARAMS = 1 / 16, 3.2e6
"""With this share, two workers kept the GPT of ``benchmarks.low_rank`` within the default gap."""
_AMPLE = 2
"""With this multiple of its least share, that GPT ends at DDP's loss. More gained about 0.01."""
_GAP_OF_A_LATE_STEP = 0.03
"""What each step of ``round_trip`` after the first added there."""
_ROUND_TRIPS = 1, 2, 4, 8
_LEAST_SHARE, _SPARE_BYTES = 1 / 64, 512
"""Control never sends less, and a budget needs some bytes beyond that for whole blocks."""
_SHORT_ROUND = 1 / 3
"""Without a clock, steps may block only for rounds that take at most this share of a step."""


class Link(NamedTuple):
    """The bytes/s that a worker sends, and the seconds of a message without any bytes."""

    bandwidth: float
    latency: float = 0.0


class Job(NamedTuple):
    """What decides on a job's rungs.

    Attributes:
        params: The number of trained parameters.
        kind: The kind of optimizer, as in ``STREAMING_GAPS``.
        risk: The name of what speaks against local steps, as in ``RISKS``.
        has_matrices: Whether low-rank messages would be sent as factors, and not as signs.
        room: The fp32 copies of the model for which a method has memory.
    """

    params: int
    workers: int
    kind: str = "Adam"
    risk: str = ""
    has_matrices: bool = True
    room: float = math.inf

    def sends(self, bytes_per_value: float) -> float:
        """Return the bytes that a worker sends to average so many for each parameter."""
        return bytes_per_value * self.params * 2 * (self.workers - 1) / self.workers


class Rung(NamedTuple):
    """A method on the ladder.

    Attributes:
        name: A short one, which no other rung has.
        size: The bytes that a worker sends in a step; under a budget, the fewest.
        gap: By how much the loss may end above DDP's.
        is_loose: Whether the workers may drift further apart than the default control lets them.
        arguments: Those of ``controlled_streaming()`` that set it apart.
    """

    name: str
    method: Method
    size: float
    gap: float = 0.0
    is_loose: bool = False
    arguments: tuple[tuple[str, Any], ...] = ()

    @property
    def streams(self) -> bool:
        return not self.method.keeps_workers_identical

    def sending(self, link: Link) -> float:
        """Return the seconds for which the messages of a step are on the link."""
        return self.size / link.bandwidth + link.latency / self.method.round_trip

    def bound(self, step: float, link: Link) -> float:
        """Return the least seconds of a step that computes for so long, if all overlaps."""
        before = 0.0 if self.streams else (1 - BACKWARD) * step
        return max(step, before + self.sending(link))


def rungs(
    job: Job, max_gap: float = MAX_GAP, trust: float = 1.0, hidden_bytes: float | None = None
) -> list[Rung]:
    """Return the ladder of a job, the safest rung first.

    Loose rungs may use the share ``trust`` of ``max_gap``. ``hidden_bytes`` is what the link
    carries during a step, if the job must not measure that.
    """
    found = [
        Rung(EXACT, recipes.quantized_gradients(EXACT_BITS), job.sends(FP32_BYTES)),
        Rung(QUANTIZED, recipes.quantized_gradients(), job.sends(QUANTIZED_BYTES)),
    ]
    risk = RISKS[job.risk].gap
    if risk > max_gap or math.isinf(risk):
        return found
    for rung in (*_with_signs(job), *_with_low_rank(job, trust * max_gap)):
        allowed = trust * max_gap if rung.is_loose else max_gap
        if rung.gap <= allowed and COPIES[rung.method.compress] <= job.room:
            found.append(rung if hidden_bytes is None else _with_budget(rung, job, hidden_bytes))
    return found


def frugal(job: Job) -> Rung:
    """Return the start behind a slow link. It is on no ladder, because it loses in the long run."""
    return Rung(FRUGAL, recipes.quantized_gradients(2), job.sends(FRUGAL_BYTES))


def _streaming(job: Job, name: str, share: float, gap: float, **arguments: Any) -> Rung:
    """Its evaluations send no model in fp32, and each round is applied before the next begins."""
    method = recipes.controlled_streaming(**arguments, exact_mean=False, delay=1)
    size = share * job.sends(SIGN_BYTES)
    return Rung(name, method, size, gap, share < 1, tuple(arguments.items()))


def _with_signs(job: Job) -> Iterator[Rung]:
    """Only two workers have kept their loss without blocking steps."""
    gap = STREAMING_GAPS[job.kind]
    yield _streaming(job, STREAMING, 1, gap)
    if job.workers == 2 and not job.risk:
        yield _streaming(job, OVERLAP, 1, gap, max_exchanges=0)
    if job.workers == 2 and not job.risk and job.kind == "Adam":
        budget = {"max_exchanges": 0, "max_bytes": "link", "min_share": _LEAST_SIGNS}
        yield _streaming(job, "a budget", _LEAST_SIGNS, _BUDGET_GAP, **budget)
    share = _TOLERANT_SHARE if job.workers == 2 else 1
    tolerant = _streaming(
        job, "a tolerance", share, _TOLERANCE_GAPS[job.kind], tolerance=_TOLERANCE
    )
    yield tolerant._replace(is_loose=True)


def _with_low_rank(job: Job, max_gap: float) -> Iterator[Rung]:
    """Each rung gets the least budget with which it keeps the gap, which falls as that rises."""
    is_measured = job.kind == "Adam" or (job.kind == "SGD" and job.workers == 2)
    needed = low_rank_share(job.params, job.workers)
    if not (is_measured and job.has_matrices) or needed > MAX_SHARE:
        return
    for steps in _ROUND_TRIPS:
        gap = max_gap - _GAP_OF_A_LATE_STEP * (steps - 1)
        share = float(f"{max(_LEAST_SHARE, needed * MAX_GAP / gap):.3g}") if gap > 0 else math.inf
        if share * steps <= MAX_SHARE:  # a larger round would be sent as signs
            name = "low rank" if steps == 1 else f"low rank in every {steps} steps"
            budget: dict[str, Any] = {"max_bytes": "link"}
            budget |= {"min_share": share, "max_share": _AMPLE * share}
            budget |= {"round_trip": steps} if steps > 1 else {}
            yield _streaming(job, name, share, max_gap, compress=LOW_RANK, **budget)


def low_rank_share(params: int, workers: int) -> float:
    """Return the share of the signs' bytes with which low-rank messages keep the default gap.

    The same rank takes a larger share of a narrower model. We count on no gain from a wider one,
    because none was measured. Eight workers needed about eight times the share of two.
    """
    narrower = max(1.0, math.sqrt(_LOW_RANK_PARAMS / params))
    return _LOW_RANK_SHARE * narrower * math.pow(workers / 2, 1.5)


def _with_budget(rung: Rung, job: Job, hidden_bytes: float) -> Rung:
    """Put a number in the place of a budget that the job would measure."""
    steering = rung.method.steering
    if steering is None or not steering.follows_link:
        return rung
    least = max(rung.size, _LEAST_SHARE * job.sends(SIGN_BYTES) + _SPARE_BYTES)
    most = (steering.max_share or 1) * job.sends(SIGN_BYTES)
    budget = max(least, min(LINK_FILL * hidden_bytes, most))
    control = replace(steering, max_bytes=round(budget), min_share=None, max_share=None)
    return rung._replace(method=replace(rung.method, control=control))


def safest(seconds: dict[Rung, float]) -> Rung:
    """Return the first of these rungs that is nearly as fast as the fastest."""
    fastest = min(seconds.values())
    return next(rung for rung, each in seconds.items() if each <= LEAD * fastest)


def by_bounds(ladder: Sequence[Rung], step: float, link: Link) -> Rung:
    """Choose by arithmetic alone, as ``plan`` and ``auto(link=)`` have to."""
    best = safest({rung: rung.bound(step, link) for rung in ladder})
    if best.name == STREAMING and best.sending(link) > _SHORT_ROUND * step:
        return next((rung for rung in ladder if rung.name == OVERLAP), best)
    return best
