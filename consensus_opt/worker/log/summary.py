"""The sentences of the summary, as pure functions of a run's totals."""

from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from consensus_opt.advice import advice
from consensus_opt.worker.log.wording import (
    LINK_REMEDY,
    SCRIPT_REMEDY,
    counted,
    duration,
    percent,
    remedy_for,
    size_of,
    speed,
)

_HEALTHY = 2.5
"""The consensus distance needs no advice up to this multiple of its target.

The controller itself allows up to ``BLOCKING_TARGET ** 2``, or 2.25.
"""
_FORWARD = 1 / 3
"""The share of a step before its backward pass, behind which DDP can hide no message."""
_LEAST_PROBED = 10**6
"""With fewer bytes of gradients than this, a probe shows the link's latency more than its speed."""
_MUCH, _LONG_ENOUGH = 0.25, 10.0
"""The summary gives advice if a run waits for ``_MUCH`` of at least ``_LONG_ENOUGH`` seconds."""
_NOTICEABLE = 0.05
"""From this share of the time on, the script's own collective calls are named."""
_NAMED_OPTIMIZERS = 4
_WHOLE = 0.9
"""An optimizer can stand for all if it has trained for this share of the longest training time."""


class Sent(NamedTuple):
    """The bytes that have left a worker.

    Attributes:
        seen: The bytes that the backends have counted. One optimizer's bytes may be counted for
            another optimizer.
        known: What the rounds, the probes and the script's averaging must have sent. No backend
            sees the replays of a CUDA graph, or a transport of the user's own.
        presumed: The part of ``known`` that is only inferred from the workers' equal gradients.
        by_ddp: What DDP would have sent.
    """

    seen: int
    known: int
    presumed: int
    of_probes: int
    after_last_step: int
    by_ddp: int

    @property
    def total(self) -> int:
        return max(self.seen, self.known)


class Totals(NamedTuple):
    """What the summary needs of one optimizer. Its times and shares are those of the process.

    Attributes:
        measured: Sentences on what its method has measured last.
        advice: The advice on its consensus distance; empty if none is needed.
        model: A sentence on the model that the script has got.
        have_differed: Whether workers that should be identical were not.
        computed: The seconds in which the slowest worker did not wait.
        script_share: The part of ``wait_share`` in the script's own collective calls.
        straggling: The seconds that slow machines have cost.
    """

    trainer: str
    dense_bytes: int
    method: str
    is_auto: bool
    measured: str
    advice: str
    model: str
    have_differed: bool
    clock: int
    steps: int
    began: float
    ended: float
    computed: float
    wait_share: float
    script_share: float
    straggling: float
    bandwidth: float | None
    sent: Sent


class _Times(NamedTuple):
    """The steps of a training, the seconds that they took, and what these seconds went to."""

    steps: int
    seconds: float
    computed: float
    waited: float
    in_script: float
    straggling: float


def lines(stages: Sequence[Sequence[Totals]], verb: str) -> list[str]:
    """Return the summary of a job. The optimizers of each stage have trained side by side."""
    optimizers = [*stage for stage in stages]
    times = _Times(*map(sum, zip(*map(_times_of, stages), strict=True)))
    sent = Sent(*map(sum, zip(*(each.sent for each in optimizers), strict=True)))
    seconds = times.seconds
    waited, in_script = (each / (seconds or 1.0) for each in (times.waited, times.in_script))
    of_ddp = ""
    if bandwidth := next(filter(None, (each.bandwidth for each in reversed(optimizers))), None):
        of_ddp = time_of_ddp(times.steps, times.computed, sent.by_ddp, bandwidth)
        seconds += sent.after_last_step / bandwidth
    on_link = link(sent.total, sent.of_probes, sent.by_ddp), _caveat(sent.presumed)
    on_time = time_taken(times.steps, seconds, waited), time_in_script(in_script), of_ddp
    last = [each for each in optimizers if each.have_differed][:1] or stages[-1]
    is_auto = all(each.is_auto for each in optimizers)
    advice = next(filter(None, (each.advice for each in optimizers)), "")  # accuracy comes first
    advice = advice or advice_on_time(seconds, waited, times.straggling, is_auto, in_script)
    found = [
        _ending(optimizers, max(each.clock for each in stages[-1]), verb),
        f"Time: {_joined(on_time)}",
        f"Link: {_joined(on_link)}",
        f"Model: {_joined([*dict.fromkeys(each.model for each in last)])}",
    ]
    return [*found, f"Advice: {advice}"] if advice else found


def _joined(sentences: Sequence[str]) -> str:
    return " ".join(filter(None, sentences))


def _times_of(stage: Sequence[Totals]) -> _Times:
    """Return the times of optimizers that have trained side by side.

    The shares come from the first optimizer that has trained for nearly the whole time. Usually
    that is the very first, whose records ``consensus-opt report`` gets.
    """
    longest = max(totals.ended - totals.began for totals in stage)
    lead = next(totals for totals in stage if totals.ended - totals.began >= _WHOLE * longest)
    seconds = max(totals.ended for totals in stage) - min(totals.began for totals in stage)
    computed = min(1.0, lead.computed / (lead.ended - lead.began or 1.0))
    return _Times(
        steps=max(totals.steps for totals in stage),
        seconds=seconds,
        computed=seconds * computed,
        waited=seconds * lead.wait_share,
        in_script=seconds * lead.script_share,
        straggling=lead.straggling,
    )


def _ending(optimizers: Sequence[Totals], clock: int, verb: str) -> str:
    """Say where training stands, and with which methods; of many optimizers, name the last."""
    if len(optimizers) == 1:
        (only,) = optimizers
        stands = f"Training with {only.trainer} {verb} at step {clock}."
        return _joined([stands, f"Its method was {only.method}.", only.measured])
    sentences = [f"Training with {len(optimizers)} optimizers {verb} at step {clock}."]
    numbered = list(enumerate(optimizers, 1))
    if len(numbered) > _NAMED_OPTIMIZERS:
        numbered = numbered[-1:]
    for number, totals in numbered:
        size = f" for {size_of(totals.dense_bytes)} of gradients" if totals.dense_bytes else ""
        sentences.append(f"Optimizer {number}, {totals.trainer}{size}, had {totals.method}.")
        sentences.append(totals.measured)
    return _joined(sentences)


def _caveat(presumed: int) -> str:
    if not presumed:
        return ""
    return (
        f"That presumes {size_of(presumed)} for the script's own averaging, because the workers' "
        "gradients were equal; if they read the same batches, it did not send those."
    )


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


def end_of_control(step: float, distance: float, target: float) -> str:
    """Return a sentence on the last controlled round of a run that went on without control."""
    when = f"At step {step:.0f}, the last under control"
    return f"{when}, the distance was {distance:.3g}, and its target {target:.3g}."


def time_in_script(share: float) -> str:
    """Name the waiting in the script's own calls, unless it is little."""
    if share < _NOTICEABLE:
        return ""
    return f"The script's own collective calls waited for {percent(share)} of the time."


def time_taken(steps: int, seconds: float, wait_share: float) -> str:
    """Say how long the steps took."""
    took = f"{counted(steps, 'step')} took {duration(seconds)}"
    return f"{took}, of which {percent(wait_share)} was waiting."


def time_of_ddp(steps: int, computed: float, ddp_bytes: int, bandwidth: float) -> str:
    """Return a sentence that estimates how long plain DDP would take on this link.

    ``computed`` are the seconds of computation. All messages are taken to overlap the backward
    pass.
    """
    seconds = max(computed, _FORWARD * computed + ddp_bytes / bandwidth)
    link = f" of {speed(bandwidth)}" if ddp_bytes >= _LEAST_PROBED * steps else ""
    return f"Plain DDP would take about {duration(seconds)} on this link{link}."


def link(sent: float, of_probes: int, ddp_bytes: int) -> str:
    """Compare all bytes that have left the worker with those of DDP.

    A probe fills the link for a moment, so its bytes grow with the link and not with the model.
    The sentence lists them separately, or they would be most of what a small job on a fast link
    sends.
    """
    text = f"This worker sent {size_of(sent)} in all"
    if ddp_bytes:
        rest = f": {size_of(of_probes)} to measure the link, and otherwise" if of_probes else ","
        text += f"{rest} {(sent - of_probes) / ddp_bytes:.1%} of DDP's {size_of(ddp_bytes)}"
    return f"{text}."


def advice_on_distance(over_target: Sequence[float], limit: str | None) -> str:
    """Return advice if the consensus distance has stayed far above its target, or else "".

    ``over_target`` has the distance divided by the target for some rounds. ``limit`` is the field
    of that name in a record.
    """
    if (ratio := median(over_target or [0.0])) <= _HEALTHY:
        return ""
    return (
        f"The distance stayed at {ratio:.2g} times its target, so the model may end worse "
        f"than DDP's; {remedy_for(limit)}."
    )


def advice_on_time(
    seconds: float, wait_share: float, straggling: float, is_auto: bool, script_share: float = 0.0
) -> str:
    """Blame a slow machine, which has cost ``straggling`` seconds, the script, or the link."""
    if straggling:
        cost = duration(min(straggling, seconds))
        return f"Speed up or replace the slow machine, which has cost up to {cost}."
    if wait_share < _MUCH or seconds < _LONG_ENOUGH:
        return ""
    if script_share > wait_share / 2:
        return SCRIPT_REMEDY
    to_auto = f"{advice('auto()', '--method auto')} fits the method to it"
    return f"The link holds the job up; {LINK_REMEDY if is_auto else to_auto}."
