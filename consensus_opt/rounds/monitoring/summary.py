"""The sentences of the summary, as pure functions of a run's totals."""

from collections.abc import Sequence
from statistics import median

from consensus_opt.advice import advice
from consensus_opt.rounds.monitoring.wording import (
    LINK_REMEDY,
    counted,
    duration,
    remedy_for,
    size_of,
    speed,
)

_HEALTHY = 2.5
"""A multiple of the target. Control itself allows up to ``BLOCKING_TARGET ** 2``, or 2.25."""
_FORWARD = 1 / 3
"""The share of a step before its backward pass, behind which DDP can hide no message."""
_LEAST_PROBED = 10**6
"""For fewer bytes of gradients, the probe shows the link's latency more than its speed."""
_MUCH, _LONG_ENOUGH = 0.25, 10.0
"""Waiting for this share of the time gets advice, in a run of at least these seconds."""


def measurement(figures: dict[str, float]) -> str:
    """Return a sentence on what the method has measured last, if anything."""
    if "radius" in figures:
        target = figures["target_radius"]
        return f"The workers' radius was {figures['radius']:.3g}, and its target {target:.3g}."
    if "distance" in figures:
        against = f", and its target {figures['target']:.3g}" if "target" in figures else ""
        return f"The consensus distance was {figures['distance']:.3g}{against}."
    if "quantization_error" in figures:
        return f"The quantization error was {figures['quantization_error']:.1%}."
    return ""


def time_taken(steps: int, seconds: float, wait_share: float) -> str:
    """Say how long the steps took."""
    took = f"{counted(steps, 'step')} took {duration(seconds)}"
    return f"{took}, of which {wait_share:.0%} was waiting."


def time_of_ddp(steps: int, computed: float, ddp_bytes: int, bandwidth: float) -> str:
    """Estimate it from the seconds of computation, if all messages overlap the backward pass."""
    seconds = max(computed, _FORWARD * computed + ddp_bytes / bandwidth)
    link = f" of {speed(bandwidth)}" if ddp_bytes >= _LEAST_PROBED * steps else ""
    return f"Plain DDP would take about {duration(seconds)} on this link{link}."


def link(sent: float, of_probes: int, ddp_bytes: int, fetched: int) -> str:
    """Compare all bytes that have left the worker with those of DDP.

    A probe fills the link for a moment, so its bytes grow with the link and not with the model.
    They stand apart, or they would be most of what a small job on a fast link sends.
    """
    text = f"This worker sent {size_of(sent)} in all"
    if ddp_bytes:
        rest = f": {size_of(of_probes)} to measure the link, and otherwise" if of_probes else ","
        text += f"{rest} {(sent - of_probes) / ddp_bytes:.1%} of DDP's {size_of(ddp_bytes)}"
    return (
        f"{text}. It fetched {size_of(fetched)} for the workers' mean." if fetched else f"{text}."
    )


def advice_on_distance(over_target: Sequence[float], limit: str | None) -> str:
    """Judge the distances of some rounds, divided by their targets; a record names the limit."""
    if (ratio := median(over_target or [0.0])) <= _HEALTHY:
        return ""
    return (
        f"The distance stayed at {ratio:.2g} times its target, so the model may end worse "
        f"than DDP's; {remedy_for(limit)}."
    )


def advice_on_time(seconds: float, wait_share: float, straggling: float, is_auto: bool) -> str:
    """Blame a slow machine, which has cost ``straggling`` seconds, or else a slow link."""
    if straggling:
        cost = duration(min(straggling, seconds))
        return f"Speed up or replace the slow machine, which has cost up to {cost}."
    if wait_share < _MUCH or seconds < _LONG_ENOUGH:
        return ""
    to_auto = f"{advice('auto()', '--method auto')} fits the method to it"
    return f"The link holds the job up; {LINK_REMEDY if is_auto else to_auto}."
