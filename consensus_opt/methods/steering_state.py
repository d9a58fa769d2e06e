"""What the control of streamed rounds reads, remembers and decides."""

from typing import NamedTuple

from consensus_opt.methods.descent import Descent
from consensus_opt.methods.link import Link, LinkSample
from consensus_opt.methods.motion import Motion
from consensus_opt.topology.mixing_matrix import Matrix


class Reading(NamedTuple):
    """What the headers of a streamed round say; the same on all ranks.

    Attributes:
        distance: The consensus distance at which gradients are computed: while the round is in
            flight or, if the step waits for it, before the last update.
        radius: The root mean square of ``||x_m - x_C||``.
        step: The norm of the workers' last update; None if there was none since the last round.
        lag: The norm of ``x_m - r``, for the reference of one-bit messages; 0 if there is none.
        norm: The norm of the parameters.
        rounding: The distance that the precision of the parameters cannot resolve.
        values: The number of parameters.
        exchange_bytes: What a worker sends in an exchange of the whole model.
        spare_bytes: By how much a part can exceed its share of those.
        normalizes: Whether the optimizer is adaptive, as Adam is.
        is_gossip: Whether the workers average over a graph.
        updates: The sketches of their last updates; no row for a worker without one.
        link: The times of the round before; None unless a real link is being timed.
    """

    distance: float
    radius: float
    step: float | None
    lag: float
    norm: float
    rounding: float
    values: float
    exchange_bytes: float
    spare_bytes: float
    normalizes: bool
    is_gossip: bool
    updates: Matrix
    link: LinkSample | None = None


class SteeringState(NamedTuple):
    """What a streamed method has learned from its readings; the same on all ranks.

    The names of the fields are keys of saved state.

    Attributes:
        level: The quantity that control adjusts; None before the first reading. Up to 1 it is the
            fraction of the model that an overlapped step sends. Above 1 the step blocks, and only
            ``Rule.decide`` knows what the level means.
        exchanges: The number of exchanges that the next step waits for.
        made: How many of them the current step has made.
        step: The moving average of the updates' norm, without bias correction.
        step_weight: The divisor that corrects that bias.
        peak_step: The largest ``step`` so far.
        target: The distance to hold, in units of the parameters.
        limited: Counts up in steps in which a limit keeps the distance above it, and else down.
        rms: The root mean square of the parameters.
        coarse_rms: The same, held until it has changed by much.
        radius: The last ``Reading.radius`` of a method that pushes; 0 if it is rounding error.
        lag: The usual ``Reading.lag``.
        jumps: A decaying count of the readings that were far above it.
        write_debt: Each write by the script adds some steps to it, and each step pays one off.
        normalizes: The last ``Reading.normalizes``.
        motion: How the mean moves.
        bits: The bits per parameter in each exchange that the step waits for.
        link: What ``max_bytes="link"`` has measured.
        descent: Whether the gradients keep their direction.
    """

    level: float | None = None
    exchanges: int = 0
    made: int = 0
    step: float = 0.0
    step_weight: float = 0.0
    peak_step: float = 0.0
    target: float | None = None
    limited: int = 0
    rms: float = 0.0
    coarse_rms: float = 0.0
    radius: float = 0.0
    lag: float | None = None
    jumps: float = 0.0
    write_debt: int = 0
    normalizes: bool | None = None
    motion: Motion = Motion()
    bits: int = 1
    link: Link = Link()
    descent: Descent = Descent()


class Gains(NamedTuple):
    """The factors by which an exchange among all workers overshoots, to keep up with momentum.

    Attributes:
        pull: Applies to each worker's message.
        mean_gain: Applies to the mean of a shard, when its owner quantizes it.
    """

    pull: float
    mean_gain: float
