"""What the records say of the consensus distance: against its target, or under DPPF's push."""

from collections import Counter

import numpy as np

from consensus_opt.cli.report.files import Table
from consensus_opt.cli.report.run import Run
from consensus_opt.cli.report.words import Finding, counted, percent
from consensus_opt.rounds.monitoring.wording import remedy_for

_ABOVE = 1.2
"""Up to this multiple of its target a distance is on target: sketches err by as much."""
_OFTEN, _ENOUGH = 0.1, 5
"""The report gives advice only if it concerns this fraction of the rounds, and this many."""


def findings(run: Run) -> list[Finding]:
    """Return what the method has measured."""
    rounds = run.rounds
    if run.is_quantized:
        return [_quantization(rounds[np.isfinite(rounds["quantization_error"])])]
    controlled = rounds[(rounds["target"] > 0) & np.isfinite(rounds["distance"])]
    lost = rounds[(rounds["distance_source"] != "") & np.isnan(rounds["distance"])]
    pushes = run.method == "dppf" or bool(np.isfinite(rounds["radius"]).any())
    found = [_not_finite(lost)] if len(lost) else []
    if len(controlled):
        found.append(_against_target(controlled, run))
    elif not pushes and len(lost) < len(rounds):
        found.append(Finding("Distance", _without_target(run)))
    return [*found, _push(run)] if pushes else found


def _held_back(rounds: Table) -> Table:
    """Return the rounds in which a limit kept the distance above its target, if they are many."""
    controlled = rounds[rounds["target"] > 0]
    is_limited = controlled["limit"] != ""
    held: Table = controlled[is_limited & (controlled["distance"] > _ABOVE * controlled["target"])]
    return held if len(held) >= max(_ENOUGH, _OFTEN * len(controlled)) else held[:0]


def _quantization(measured: Table) -> Finding:
    text = "All workers received the same gradients, as under DDP, so no distance was measured."
    if len(errors := measured["quantization_error"]):
        text += f" The median quantization error was {percent(np.median(errors))}."
    return Finding("Distance", text)


def _not_finite(lost: Table) -> Finding:
    return Finding(
        "Diverged",
        f"The distance was NaN or infinite in {counted(len(lost), 'round')}, first at step "
        f"{lost['step'][0]:,.0f}.",
        f"Resume from before step {lost['step'][0]:,.0f} with a lower learning rate, or clip the "
        "gradients.",
    )


def _against_target(controlled: Table, run: Run) -> Finding:
    ratios, last = controlled["distance"] / controlled["target"], controlled[-1]
    above, step = np.mean(ratios > _ABOVE), min(last["step"], run.last_step)
    text = (
        f"The median distance was {percent(np.median(ratios))} of the target, and "
        f"{f'{percent(above)} of the rounds were' if above else 'no round was'} more than "
        f"{_ABOVE - 1:.0%} above the target. At step {step:,.0f} the distance was "
        f"{last['distance']:.3g}, with a target of {last['target']:.3g}."
    )
    if len(held := _held_back(run.rounds)):
        return Finding("Distance", text, _raise_limit(held, len(controlled)))
    return Finding("Distance", text)


def _raise_limit(held: Table, rounds: int) -> str:
    ((limit, _),) = Counter(held["limit"]).most_common(1)
    ratio = np.median(held["distance"] / held["target"])
    return (
        f"In {percent(len(held) / rounds)} of the controlled rounds, the distance stayed at about "
        f"{ratio:.1f} times its target; {remedy_for(limit)}."
    )


def _without_target(run: Run) -> str:
    measured = run.rounds[run.rounds["distance"] > 0]
    if len(measured):
        peak, last = measured[measured["distance"].argmax()], measured[-1]
        return (
            f"The distance was {last['distance']:.3g} at step {last['step']:,.0f}, and largest at "
            f"step {peak['step']:,.0f}, with {peak['distance']:.3g}. No target was set."
        )
    return "These rounds measured no distance above 0; optimizer.consensus_distance() measures it."


def _push(run: Run) -> Finding:
    rounds, last = run.rounds, run.rounds[-1]
    text = f"DPPF pushed in {percent((rounds['pushed'] > 0).mean())} of the rounds."
    if np.isfinite(last["radius"]) and last["pull"] > 0:
        target = last["push"] / last["pull"]
        text += f" The last radius was {last['radius']:.3g}, and its target {target:.3g}."
    if len(rounds) < _ENOUGH or last["total_steps"] > 0 or (rounds["push"] > 0).any():
        return Finding("Push", text)
    return Finding("Push", text, "Pass total_steps=, or DPPF pushes only while the rate falls.")
