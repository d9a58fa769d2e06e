"""When a job with ``auto()`` looks at its method again, and whether it then changes it.

These are pure functions of numbers that all ranks have. A job never changes to and fro: a change
needs a link that differs severalfold or a clear gain, the pause after it doubles with each change,
and a risk that was found once stays.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from consensus_opt._auto import prices, rule
from consensus_opt._auto.estimates import Cluster
from consensus_opt._auto.optimizers import LASTING, RISKS, worst
from consensus_opt._auto.option import Option
from consensus_opt.methods._auto import Auto, Decision
from consensus_opt.methods.motion import rounded

SEVERALFOLD = 2.5
"""Set: a link has changed if it differs by this factor, which two measurements of one do not."""
_PAUSE = 16
"""The steps after the first decision in which there is no survey."""
_MOST_CHECKS = 5
"""A survey that changes nothing doubles the pause after it, up to so many times."""


class Findings(NamedTuple):
    """What a survey has found.

    Attributes:
        clock: The step after which it took place.
        cosine: Between the deviations of the workers' gradients; None if it was not measured.
        is_too_far: Whether control has not held the consensus distance.
        watched_link: The link as the rounds have measured it, if they have.
    """

    clock: int
    cluster: Cluster
    workload: rule.Workload
    cosine: float | None = None
    is_too_far: bool = False
    watched_link: float | None = None

    @property
    def link(self) -> float:
        """The time of an fp32 all-reduce between two nodes, in steps."""
        return rounded(self.cluster.link(self.workload.params, self.workload.step))


class Outcome(NamedTuple):
    """The decision after a survey, the rule's verdict, and whether the decision is a new one."""

    decision: Decision
    verdict: rule.Verdict
    is_new: bool


def factor(one: float, other: float) -> float:
    """Return how many times the larger of two numbers exceeds the smaller."""
    if one == other:
        return 1.0
    return max(one, other) / min(one, other) if min(one, other) else math.inf


def lasting_change(decision: Decision, links: Sequence[float]) -> float:
    """Return the factor by which all these rounds have found the link to have changed.

    When TCP fills a slow link in both directions, every other round may get half of its rate.
    """
    return min((factor(link, decision.watched_link) for link in links), default=1.0)


def is_worth_a_survey(decision: Decision, steps: int, change: float, noticeable: float) -> bool:
    """Tell whether something has changed enough, so many steps after the last survey.

    A change by far more than is ``noticeable`` need not wait for the pause that false alarms add.
    """
    checks = 0 if change >= noticeable**2 else min(decision.checks, _MOST_CHECKS)
    return change >= noticeable and steps >= _PAUSE * 2 ** (decision.changes + checks)


def after_survey(auto: Auto, findings: Findings) -> Outcome:
    """Apply the rule, but keep the present method unless there is a clear reason to leave it."""
    before = auto.decision
    trust = 1.0 if before is None else before.trust
    risk = findings.workload.risk
    if before is not None and before.risk in LASTING:
        risk = worst(risk, before.risk)
    if before is not None and findings.is_too_far:
        present = _named(_decide(auto, findings, risk, trust), before.name)
        if present is not None and present.is_loose:
            trust = rounded(min(trust, present.counted_gap / auto.max_gap) / 2)
        elif "max_exchanges=0" in before.name:  # the rule may no longer list it for this link
            risk = worst(risk, "overlap")
        else:
            risk = worst(risk, "distance")
    verdict = _decide(auto, findings, risk, trust)
    watched_link = findings.watched_link or findings.link
    decision = Decision(
        name=verdict.best.name,
        step=findings.clock,
        link=findings.link,
        max_gap=auto.max_gap,
        trust=trust,
        risk=risk,
        changes=0 if before is None else before.changes + 1,
        checked_at=findings.clock,
        checks=0,
        watched_link=findings.link,
    )
    if before is None or _calls_for_change(before, decision, verdict):
        return Outcome(decision, verdict, is_new=True)
    kept = replace(before, max_gap=auto.max_gap, trust=trust, risk=risk, watched_link=watched_link)
    kept = replace(kept, checked_at=findings.clock, checks=before.checks + 1)
    return Outcome(kept, verdict, is_new=False)


def allows(auto: Auto, risk: str) -> bool:
    """Tell whether the user has accepted what local steps may lose at this risk."""
    return RISKS[risk].gap <= auto.max_gap


def _decide(auto: Auto, findings: Findings, risk: str, trust: float) -> rule.Verdict:
    workload = findings.workload._replace(risk=risk)
    max_gap = trust * auto.max_gap if trust < 1 else auto.max_gap
    return rule.decide(findings.cluster, workload, max_gap, rule.suits_auto)


def _named(verdict: rule.Verdict, name: str) -> Option | None:
    return next((each for each in verdict.options if each.name == name), None)


def _calls_for_change(before: Decision, new: Decision, verdict: rule.Verdict) -> bool:
    if new.name == before.name:
        return False
    if (new.max_gap, new.trust, new.risk) != (before.max_gap, before.trust, before.risk):
        return True
    present = _named(verdict, before.name)
    is_clear_gain = present is not None and present.time >= prices.CLEAR * verdict.best.time
    return is_clear_gain or factor(new.link, before.link) >= SEVERALFOLD
