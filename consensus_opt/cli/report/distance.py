"""What the records say of the consensus distance: against its target, or under DPPF's push."""

from __future__ import annotations

from collections import Counter

import numpy as np

from consensus_opt.cli.report.files import Table
from consensus_opt.cli.report.run import Run
from consensus_opt.cli.report.words import Finding, counted, percent
from consensus_opt.rounds.monitoring._wording import LINK_REMEDY, is_link

_ABOVE = 1.2
"""Up to this multiple of its target a distance is on target: sketches err by as much."""
_NEGLIGIBLE = 0.01
"""Below this share of its target, a distance gives no hint for a better target."""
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


def held_back(rounds: Table) -> Table:
    """Return the rounds in which a limit kept the distance above its target, if they are many."""
    controlled = rounds[rounds["target"] > 0]
    is_limited = controlled["limit"] != ""
    held: Table = controlled[is_limited & (controlled["distance"] > _ABOVE * controlled["target"])]
    return held if len(held) >= max(_ENOUGH, _OFTEN * len(controlled)) else held[:0]


def _quantization(measured: Table) -> Finding:
    text = "All workers received the same gradients, as under DDP, so no distance was measured."
    if len(errors := measured["quantization_error"]):
        text += (
            f" Quantization changed a node's gradient by {percent(np.median(errors))} of its norm "
            f"in the median, and by at most {percent(errors.max())}; error feedback sends the "
            "difference in later steps."
        )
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
    repeats_exchanges = run.method != "controlled_streaming" and not (controlled["share"] < 1).any()
    if repeats_exchanges and last["round"] < run.rounds["round"][-1]:
        text += " Then control was off (see during=)."
    if len(held := held_back(run.rounds)):
        return Finding("Distance", text, _raise_limit(held, len(controlled), run.method))
    if np.median(ratios) > _ABOVE >= ratios[-1]:
        text += f" Control caught up after step {controlled['step'][ratios > _ABOVE][-1]:,.0f}."
    is_idle = controlled["exchanges"].max() == 1 and ratios.max() <= 1
    if repeats_exchanges and is_idle and len(controlled) >= _ENOUGH:
        text += " Control never acted: one exchange was always enough."
        return Finding("Distance", text, _needless_control(ratios.max()))
    return Finding("Distance", text)


def _needless_control(largest_ratio: float) -> str:
    """Return the advice for a run whose distance has stayed at this share of its target."""
    text = "So far the run is plain gossip, which gossip_sgd() does without measuring. "
    if largest_ratio < _NEGLIGIBLE:
        return text + (
            "One exchange left next to no distance, as on a ring of two or three workers, where it "
            "gives the exact mean. To send less instead, use controlled_streaming()."
        )
    share = percent(largest_ratio)
    return text + f"Control would act with a target= below {share} of the present one."


def _raise_limit(held: Table, rounds: int, method: str) -> str:
    ((limit, _),) = Counter(held["limit"]).most_common(1)
    # The target of controlled_streaming() follows the learning rate, as its distance does.
    other = ", or lower the learning rate" * (method != "controlled_streaming")
    remedy = (
        f"The link is the limit; {LINK_REMEDY}" if is_link(limit) else f"Raise the limit {limit}"
    )
    return (
        f"{remedy}{other}. In {percent(len(held) / rounds)} "
        f"of the controlled rounds, last at step {held['step'][-1]:,.0f}, it left the distance at "
        f"about {np.median(held['distance'] / held['target']):.1f} times its target."
    )


def _without_target(run: Run) -> str:
    measured = run.rounds[run.rounds["distance"] > 0]
    if len(measured):
        peak, last = measured[measured["distance"].argmax()], measured[-1]
        return (
            f"The distance was {last['distance']:.3g} at step {last['step']:,.0f}, and largest at "
            f"step {peak['step']:,.0f}, with {peak['distance']:.3g}. No target was set."
        )
    why = "These rounds did not measure the distance"
    if (run.rounds["distance_source"] == "exact").all():
        why = "Each round took the exact mean, and did not measure the distance before it"
    elif (run.rounds["distance"] == 0).any():
        return "The distance was 0 wherever it was measured: the workers did not differ."
    elif run.method == "consensus_control":
        why = "Control was off in these steps (see during=), so no distance was measured"
    return f"{why}; optimizer.consensus_distance() measures it."


def _push(run: Run) -> Finding:
    rounds, last = run.rounds, run.rounds[-1]
    measured = rounds[np.isfinite(rounds["radius"])]
    text = ""
    if len(measured):
        radius, step = measured["radius"][-1], min(measured["step"][-1], run.last_step)
        text = f"At step {step:,.0f} the radius (the distance from the mean) was {radius:.3g}. "
    pushed = rounds["pushed"] > 0
    if pushed.any():
        text += f"DPPF pushed in {percent(pushed.mean())} of the rounds"
        if last["push"] > 0 and last["pull"] > 0:
            text += (
                f", and last aimed at a radius of {last['push'] / last['pull']:.3g} (push ÷ pull). "
                "Local steps carry the workers further out"
            )
        return Finding("Push", f"{text}.")
    if len(rounds) < _ENOUGH or last["total_steps"] > 0 or (rounds["push"] > 0).any():
        return Finding("Push", f"{text}DPPF has not pushed yet.")
    return Finding(
        "Push",
        f"{text}DPPF never pushed the workers apart.",
        'Pass total_steps= to ConsensusOptimizer (in a JSON, "total_steps"). Without it DPPF '
        "pushes only while the learning rate falls.",
    )
