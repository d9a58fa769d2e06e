"""The settings of ``auto()``, which the code in ``gradient_sync/auto/`` follows."""

from dataclasses import dataclass
from typing import Any

from consensus_opt.errors import not_negative, positive
from consensus_opt.migrations.pickles import upgrade_auto

MAX_GAP = 0.03
"""The default of ``max_gap``: by how much the final loss may exceed DDP's."""


@dataclass(frozen=True)
class Auto:
    """The settings of ``auto()``. That function's docstring explains them."""

    max_gap: float = MAX_GAP
    link: float | None = None

    def __post_init__(self) -> None:
        gap = not_negative(self.max_gap, "max_gap", "auto(max_gap=0.1)")
        object.__setattr__(self, "max_gap", gap)
        if self.link is not None:
            object.__setattr__(self, "link", positive(self.link, "link", "auto(link=30)"))

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(upgrade_auto(state))
