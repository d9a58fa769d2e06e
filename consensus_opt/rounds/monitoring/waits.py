"""Tells from a run's records whether another ``tolerance`` would be faster. It only advises."""

from __future__ import annotations

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring import prices
from consensus_opt.rounds.monitoring.telemetry import RoundRecord

_MUCH = 0.2
"""The share of the time from which waiting is worth a line."""
_OFTEN = 0.1
"""If a limit binds in this share of the rounds, it decides what is sent, and not the tolerance."""


class Waits:
    """Totals of ``controlled_streaming()`` under its default target, on real ranks."""

    def __init__(self) -> None:
        self._rounds = self._limited = self._workers = 0
        self._seconds = self._awaited = self._in_background = 0.0
        self._tolerance, self._spelling, self._guess = 1.0, "", ""

    def add(self, record: RoundRecord, context: Context) -> None:
        """Count a round's time, and its waiting as far as a straggler does not explain that."""
        steering = context.method.steering
        if steering is None or not steering.rule.measures_motion or record.rank is None:
            return
        if not self._rounds:
            self._tolerance = steering.tolerance
            self._spelling = context.engine.spell("tolerance", 0)
            self._guess = "Muon" if context.engine.is_adaptive() else "SGD"
        self._rounds, self._workers = self._rounds + 1, context.transport.size
        self._limited += record.limit is not None
        self._seconds += record.seconds or 0.0
        idle = record.idle_seconds or 0.0
        if record.slowest_rank != context.transport.rank:
            idle -= (record.slowest_step or 0.0) - (record.fastest_step or 0.0)
        if record.is_awaited:
            self._awaited += idle
        else:
            self._in_background += idle

    def advice(self, optimizer: str) -> str:
        """Return what would be faster with an optimizer of this class; empty if nothing would."""
        if self._rounds < prices.ENOUGH_STEPS or self._limited > _OFTEN * self._rounds:
            return ""
        waited = min(1.0, (self._awaited + self._in_background) / (self._seconds or 1.0))
        if waited < _MUCH:
            return ""
        kind = prices.KINDS.get(optimizer.lower(), self._guess)
        texts = [prices.OUTLASTS] * (self._in_background > self._awaited)
        if found := prices.faster(kind, self._workers, self._tolerance, waited):
            setting = self._spelling.replace("0", f"{found[0]:g}")
            texts.append(
                f"{'Otherwise ' * bool(texts)}{setting} should reach the same loss sooner: it "
                f"sends less, and took {found[1] - 1:.0%} more steps in our worst benchmark with "
                f"{kind} and {prices.measured_as(self._workers)} workers."
            )
        text = " ".join(texts)
        return text and f"Waiting for the link took {waited:.0%} of the time. {text}"
