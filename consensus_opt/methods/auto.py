"""The arguments of ``auto()`` and its latest decision, which are part of each method it chooses.

So saved state, which names the method, has them too. ``autotune/`` makes the decisions.
"""

from dataclasses import dataclass

from consensus_opt.errors import not_negative, positive

MAX_GAP = 0.03
"""By default, the loss may end this much above DDP's."""


@dataclass(frozen=True)
class Decision:
    """What a resumed job has to know of the choice of its method. Times are measured anew.

    Attributes:
        step: The step after which the method was chosen.
        trust: The share of ``max_gap`` that a budget may use; it falls if control cannot keep up.
        risk: The name of what was found to speak against local steps for good; empty if nothing.
        is_initial: Whether the job has had ``auto()`` from its start.
    """

    step: int
    trust: float = 1.0
    risk: str = ""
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
