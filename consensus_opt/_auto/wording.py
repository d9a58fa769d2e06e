"""The line in which ``auto()`` says what it has measured, and what follows from that."""

from __future__ import annotations

from quantiphy import Quantity

from consensus_opt._advice import advice
from consensus_opt._auto.decisions import Findings, Outcome
from consensus_opt._auto.optimizers import RISKS
from consensus_opt._auto.rule import Verdict
from consensus_opt.methods._auto import Auto


def line(auto: Auto, findings: Findings, outcome: Outcome, call: str) -> str:
    """Return the line of a survey; ``call`` makes the method with which the job goes on."""
    measured = f"At step {findings.clock}, auto() {_measured(auto, findings)}{_data(findings)}."
    if not outcome.is_new:
        return f"{measured} It keeps {call}, which it chose at step {outcome.decision.step}."
    choice = f"It chooses --method '{call}'{_gain(auto, outcome.verdict)}."
    too_far = "Control has not held the consensus distance." * findings.is_too_far
    accuracy = price_of_accuracy(outcome.verdict, outcome.decision.risk)
    return " ".join(filter(None, [measured, too_far, choice, accuracy]))


def price_of_accuracy(verdict: Verdict, risk: str) -> str:
    """Say how much a larger gap would save, if accuracy makes the job wait."""
    reason = RISKS[risk].reason
    if risk == "unseen":
        return "It will look at the workers' data in the next steps." if verdict.faster else ""
    if verdict.faster is None:
        return f"The workers stay identical, because {reason}." if reason else ""
    call = f"auto(max_gap={verdict.larger_gap:g})"
    how = advice(call, f"--method '{call}'")
    return (
        f"Accuracy makes the job wait{f', because {reason}' if reason else ''}: {how} would save "
        f"{verdict.saving:.0%} of the time, and may end {verdict.larger_gap:g} above DDP's loss."
    )


def _measured(auto: Auto, findings: Findings) -> str:
    if auto.link is not None:
        return f"is given link {auto.link:g}"
    cluster = findings.cluster
    return (
        f"has measured steps of {_scaled(findings.workload.step, 's')} and a link of "
        f"{_scaled(8 * cluster.bandwidth, 'bit/s')} with a round trip of "
        f"{_scaled(2 * cluster.latency, 's')} (link {findings.link:.3g})"
    )


def _data(findings: Findings) -> str:
    if findings.cosine is None:
        return ""
    verb = "differ" if findings.workload.risk == "data" else "are alike"
    return f"; the workers' data {verb} (a cosine of {findings.cosine:.2f})"


def _gain(auto: Auto, verdict: Verdict) -> str:
    exact, best = verdict.options[0], verdict.best
    if best is exact:
        return ", an exact all-reduce, because no other method would save a tenth of the time"
    step = "" if auto.link is not None else f"take {_scaled(best.seconds, 's')} and "
    return (
        f", whose steps should {step}be {exact.seconds / best.seconds:.1f} times as fast as with "
        "an exact all-reduce"
    )


def _scaled(value: float, unit: str) -> str:
    return Quantity(value, unit).render(prec=1)
