"""Consensus control for streamed rounds: send as few bytes as keep the distance at its target.

``Steering`` holds the user's settings, and selects one of three rules: those of ``share=`` and
``target=`` (``steering_rules.py``), and the default (``default_rule.py``).
"""

import math
from dataclasses import dataclass, field
from typing import Literal

from consensus_opt.errors import integer_field, positive, switch_fields
from consensus_opt.methods.control import Control
from consensus_opt.methods.default_rule import DefaultRule
from consensus_opt.methods.steering_rules import FixedShare, Rule, StepTarget
from consensus_opt.methods.steering_state import Reading, SteeringState
from consensus_opt.topology.mixing_matrix import check_limit


@dataclass(frozen=True)
class Steering(Control):
    """The control of ``controlled_streaming()``, which explains its arguments.

    Note:
        After each step, ``level <- level * (distance / target)^0.1``. Up to 1, the level is the
        fraction of the model that an overlapped step sends. Above 1, the step blocks for one
        message of up to 4 bits per parameter. Over a graph, and with ``target`` or ``share``, it
        blocks for several exchanges of one bit instead.
    """

    target: float | None = None
    max_bytes: int | Literal["link"] | None = None
    max_exchanges: int = 4
    share: float | None = None
    wait: bool = False
    tolerance: float = 1.0
    min_share: float | None = field(default=None, repr=False)
    max_share: float | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        for name, example in ("target", 2.4), ("share", 0.25), ("tolerance", 2):
            if (value := getattr(self, name)) is not None or name == "tolerance":
                value = 1.0 if value is None else value
                number = positive(value, name, f"controlled_streaming({name}={example})")
                object.__setattr__(self, name, number)
        switch_fields(self, "wait")
        if self.max_bytes is not None and not self.follows_link:
            either = 'controlled_streaming(max_bytes=10_000_000), or max_bytes="link"'
            integer_field(self, "max_bytes", either)
        integer_field(self, "max_exchanges", "controlled_streaming(max_exchanges=4)", minimum=0)
        if (self.share or 0) > 1 or self.wait:
            exchanges = math.ceil(self.share or 0)
            check_limit(exchanges, self.max_exchanges, "share", f"write max_exchanges={exchanges}")
        if self.wait and self.share is None:
            raise ValueError(
                "wait is True and share is None, with which control decides when a step waits; "
                "write controlled_streaming(share=1, wait=True), or leave wait out"
            )
        if self.tolerance != 1 and (self.target is not None or self.share is not None):
            other = "share" if self.target is None else "target"
            raise ValueError(
                f"tolerance is {self.tolerance:g}, a factor on the default target, which {other}= "
                f"replaces; write controlled_streaming(tolerance={self.tolerance:g}) alone"
            )
        self._check_share("min_share")
        self._check_share("max_share")
        if (self.min_share or 0) > (self.max_share or 1):
            raise ValueError(
                f"min_share is {self.min_share:g}, and must not exceed max_share, which is "
                f"{self.max_share:g}; write max_share={self.min_share:g} or more"
            )

    def _check_share(self, name: str) -> None:
        if getattr(self, name) is None:
            return
        example = f'controlled_streaming(max_bytes="link", {name}=0.125)'
        share = positive(getattr(self, name), name, example)
        if share > 1 or not self.follows_link:
            raise ValueError(
                f"{name} is {share:g} and max_bytes is {self.max_bytes!r}; it must be at most "
                f'1, and needs max_bytes="link"; write {example}'
            )
        object.__setattr__(self, name, share)

    @property
    def follows_link(self) -> bool:
        """Whether the job measures its link, and takes its budget from that."""
        return isinstance(self.max_bytes, str) and self.max_bytes == "link"

    @property
    def rule(self) -> Rule:
        limits = self.max_bytes, self.max_exchanges
        least, most = self.min_share or 0.0, self.max_share or math.inf
        if self.share is not None:
            return FixedShare(*limits, self.share, self.wait, min_share=least, max_share=most)
        if self.target is not None:
            return StepTarget(*limits, self.target, min_share=least, max_share=most)
        return DefaultRule(*limits, self.tolerance, min_share=least, max_share=most)

    def size(self, state: SteeringState, parts: int) -> int:
        """Return how many of the model's parts the next exchange sends; one before any reading."""
        return max(1, min(parts, math.floor((state.level or 0.0) * parts)))

    def binding_limit(self, state: SteeringState, reading: Reading | None) -> str:
        """Return the name of the field that keeps control from sending more."""
        if self.max_share is not None and state.level == self.max_share:
            return "max_share"
        allowed = self.max_bytes if isinstance(self.max_bytes, int) else math.inf
        if self.follows_link and state.link.is_known:
            allowed = state.link.awaited_bytes if self.max_exchanges else state.link.hidden_bytes
        is_tighter = reading and allowed < max(1, self.max_exchanges) * reading.exchange_bytes
        return "max_bytes" if is_tighter else "max_exchanges"
