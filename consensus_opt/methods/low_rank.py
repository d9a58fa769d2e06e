"""The settings of ``low_rank_gradients()``, which ``gradient_sync/low_rank/`` follows."""

from dataclasses import dataclass
from typing import Literal

from consensus_opt.errors import integer_field, positive


@dataclass(frozen=True)
class LowRank:
    """The settings of ``low_rank_gradients()``. That function's docstring explains them."""

    tolerance: float = 1.0
    share: float | None = None
    max_bytes: int | Literal["link"] | None = None

    def __post_init__(self) -> None:
        tolerance = positive(self.tolerance, "tolerance", "low_rank_gradients(tolerance=2)")
        object.__setattr__(self, "tolerance", tolerance)
        if self.max_bytes not in (None, "link"):
            either = 'low_rank_gradients(max_bytes=1_000_000), or max_bytes="link"'
            integer_field(self, "max_bytes", either)
        if self.share is None:
            return
        share = positive(self.share, "share", "low_rank_gradients(share=0.125)")
        object.__setattr__(self, "share", share)
        if self.tolerance != 1:
            raise ValueError(
                f"tolerance is {self.tolerance:g}, a factor on the default target, which share= "
                f"replaces; write low_rank_gradients(tolerance={self.tolerance:g}) alone"
            )
