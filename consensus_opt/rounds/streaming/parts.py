"""What a streamed round sends. It follows from the readings so far, and needs no message."""

from __future__ import annotations

from consensus_opt.methods import tuning
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.state import State
from consensus_opt.transports.compressors.plain import Part


def is_awaited(context: Context, state: State) -> bool:
    """Tell whether control wants the next round before the next gradients."""
    return context.method.steering is not None and state.steering.exchanges > 0


def repeats(context: Context, state: State) -> bool:
    """Tell whether control wants one more exchange in this round."""
    return context.method.steering is not None and state.steering.made > 0


def cycle(context: Context, state: State) -> int:
    """Return how often the whole model was sent: the graph's phase, so each part meets all."""
    return state.exchanges // context.method.cycle


def part_of(context: Context, state: State) -> Part:
    """Return the parts whose turn it is; they end before those that are still in flight."""
    method = context.method
    if (parts := method.parts) is None:
        return Part()
    steering = method.steering
    size = steering.size(state.steering, parts.number) if steering else 1
    is_mean = method.topology is None
    in_flight = state.model_compressor.in_flight() if state.model_compressor else []
    return Part(
        number=state.exchanges % parts.number,
        total=parts.number,
        pull=steering.pull(state.steering, parts.pull) if steering and is_mean else parts.pull,
        size=min(size, parts.number - sum(part.size for part, _ in in_flight)),
        steps=min(parts.delay, parts.number // size),
        is_awaited=is_awaited(context, state),
    )


def strength(state: State, pull: float, push: float) -> float:
    """Return ``pull - push / radius``. A radius common to all workers leaves their mean alone."""
    radius = state.steering.radius
    return max(pull - push / radius, tuning.MIN_STRENGTH) if radius else pull
