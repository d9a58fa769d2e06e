"""The settings of ``auto()``; ``gradient_sync/auto/`` carries them out."""

from dataclasses import dataclass
from typing import Any

from consensus_opt.errors import not_negative, positive
from consensus_opt.migrations.pickles import upgrade_auto

MAX_GAP = 0.03
"""By default, the loss may end this much above DDP's."""


@dataclass(frozen=True)
class Auto:
    """The settings of ``auto()``, which explains them."""

    max_gap: float = MAX_GAP
    link: float | None = None

    def __post_init__(self) -> None:
        gap = not_negative(self.max_gap, "max_gap", "auto(max_gap=0.1)")
        object.__setattr__(self, "max_gap", gap)
        if self.link is not None:
            object.__setattr__(self, "link", positive(self.link, "link", "auto(link=30)"))

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(upgrade_auto(state))
