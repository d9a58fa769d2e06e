"""What a streamed round sends. It follows from the readings so far, and needs no message."""

from consensus_opt.compression.parameters import model_compressor
from consensus_opt.compression.parameters.model import Probe, Runs
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.methods import tuning
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.state import RoundState
from consensus_opt.transports.buckets import Buckets


def is_awaited(context: RoundContext, state: RoundState) -> bool:
    """Tell whether the step blocks until its round is applied."""
    return context.method.steering is not None and state.steering.exchanges > 0


def repeats(context: RoundContext, state: RoundState) -> bool:
    """Tell whether control wants one more exchange in this round."""
    return context.method.steering is not None and state.steering.made > 0


def cycle(context: RoundContext, state: RoundState) -> int:
    """Return how often the model was sent. As the graph's phase, it gives each part all phases."""
    return state.exchanges // context.method.cycle


def part_of(context: RoundContext, state: RoundState) -> Part:
    """Return the parts whose turn it is; they end before those that are still in flight."""
    method = context.method
    if (parts := method.parts) is None:
        return Part()
    steering = method.steering
    size = steering.size(state.steering, parts.number) if steering else 1
    size = min(parts.number, size * method.round_trip)
    pull, mean_gain = parts.pull, 1.0
    if steering and method.topology is None:
        pull, mean_gain = steering.rule.gains(state.steering, pull)
    in_flight = state.model_compressor.in_flight() if state.model_compressor else []
    waits = is_awaited(context, state)
    # Only a round that the next step applies is waited for at once, and so can be timed.
    is_prompt = waits or method.follows_link
    return Part(
        number=state.exchanges % parts.number,
        total=parts.number,
        pull=pull,
        size=min(size, parts.number - sum(part.size for part, _ in in_flight)),
        steps=1 if is_prompt else min(parts.delay, parts.number // size),
        is_awaited=waits,
        mean_gain=mean_gain,
        bits=state.steering.bits if waits and not in_flight else 1,
    )


def normalizes(context: RoundContext, state: RoundState) -> bool:
    """Tell whether this rank's optimizer is adaptive, as measured or else by its settings."""
    return context.engine.is_adaptive() if state.normalizes is None else state.normalizes


def probe(context: RoundContext, state: RoundState, x: Buckets, sample: Runs) -> Probe:
    """Measure the compressor of the whole model, if the method has one."""
    if (kind := model_compressor(context.method.compress)) is None:
        return Probe()
    is_gossip = context.method.topology is not None
    compressor = state.model_compressor or kind()
    return compressor.probe(context.transport, x, is_gossip, sample, cycle(context, state))


def strength(state: RoundState, pull: float, push: float) -> float:
    """Return ``pull - push / radius``. A radius common to all workers leaves their mean alone."""
    radius = state.steering.radius
    return max(pull - push / radius, tuning.MIN_STRENGTH) if radius else pull
