"""The arguments of ``auto()`` and its latest decision, which are part of each method it chooses.

So saved state, which names the method, has them too. ``consensus_opt/_auto`` makes the decisions.
"""

from __future__ import annotations

from dataclasses import dataclass

from consensus_opt.errors import not_negative, positive

MAX_GAP = 0.03
"""By default, the loss may end this much above DDP's."""


@dataclass(frozen=True)
class Decision:
    """Why a job has its method, and when it last checked that.

    Attributes:
        name: The chosen method, as ``plan`` names it.
        step: The step after which it was chosen.
        link: The time of an fp32 all-reduce between two nodes, in steps, when it was chosen.
        max_gap: The argument of ``auto()`` at that time.
        trust: The share of that gap which the rule may use; it falls if control cannot keep up.
        risk: The name of what spoke against local steps; empty if nothing did.
        changes: The number of decisions before this one.
        checked_at: The step of the latest survey.
        checks: The number of surveys that have confirmed the decision.
        watched_link: The link with which rounds compare their own measurement.
        is_initial: Whether the job has had ``auto()`` from its start.
    """

    name: str
    step: int
    link: float
    max_gap: float
    trust: float
    risk: str
    changes: int
    checked_at: int
    checks: int
    watched_link: float
    is_initial: bool = True


@dataclass(frozen=True)
class Auto:
    """The settings of ``auto()``, which explains them; ``decision`` is None at the start."""

    max_gap: float = MAX_GAP
    link: float | None = None
    decision: Decision | None = None

    def __post_init__(self) -> None:
        gap = not_negative(self.max_gap, "max_gap", "auto(max_gap=0.1)")
        object.__setattr__(self, "max_gap", gap)
        if self.link is not None:
            object.__setattr__(self, "link", positive(self.link, "link", "auto(link=30)"))
