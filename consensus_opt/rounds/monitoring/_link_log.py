"""Says when the budget of ``max_bytes="link"`` holds the consensus distance above its target."""

from __future__ import annotations

from collections import deque
from statistics import median

from quantiphy import Quantity

from consensus_opt._log import LOG
from consensus_opt.methods import tuning
from consensus_opt.methods._link import Link
from consensus_opt.methods.steering import Steering
from consensus_opt.methods.steering_state import Reading
from consensus_opt.rounds.monitoring.telemetry import RoundRecord

MORE_STEPS = {(True, 2): 0.03, (True, 8): 0.13, (False, 2): 0.14, (False, 8): 0.47}
"""The share of steps that three times the default distance added in ``benchmarks.tolerances``.

The keys tell whether the optimizer is adaptive, and the workers. No decision depends on it.
"""
_ROUNDS = 30
"""The distance is judged by its median over so many rounds."""
_ABOVE = 1.2
"""Up to this multiple of its target a distance is on target, because sketches err by as much."""
_WORSE = 2
"""A distance that has grown by this factor gets another line."""
_FEW = 0.2
"""The budget no longer counts as the limit if it was that in less than this share of them."""
_PAUSE = 2
"""Each time that it ends, the least number of rounds between two lines grows by this factor."""
REMEDY = "longer steps hide more, as with larger batches or gradient accumulation"
_FREED = "That no longer holds the consensus distance above its target."


def is_link(limit: str | None) -> bool:
    """Tell whether the ``limit`` of a record is the link's budget, however it is spelled."""
    return "link" in (limit or "")


class LinkLog:
    """Writes a line when the budget holds the distance up, if that worsens, and when it ends."""

    def __init__(self) -> None:
        self._ratios: deque[float] = deque(maxlen=_ROUNDS)  # 0 where the link was no limit
        self._reported = 0.0  # the ratio in the last line, unless that has ended
        self._pause = _ROUNDS
        self._rounds = 0  # since the last line

    def note(self, record: RoundRecord, steering: Steering, link: Link, reading: Reading) -> None:
        """Judge the latest rounds, and write a line if the verdict has changed."""
        if not record.target:
            return
        self._ratios.append(reading.distance / record.target if is_link(record.limit) else 0.0)
        self._rounds += 1
        if self._rounds < self._pause:
            return
        ratio = median(self._ratios)
        if is_link(record.limit) and ratio > max(_ABOVE, _WORSE * self._reported):
            cost = _more_steps(ratio, steering, reading)
            LOG.warning("consensus_opt: %s %s", _measured(record.step, link), _held(ratio, cost))
            self._reported = ratio
            self._rounds = 0
        elif self._reported and sum(map(bool, self._ratios)) < _FEW * _ROUNDS:
            LOG.info("consensus_opt: %s %s", _measured(record.step, link), _FREED)
            self._reported = 0.0
            self._rounds = 0
            self._pause *= _PAUSE


def _more_steps(ratio: float, steering: Steering, reading: Reading) -> float:
    """Extend the benchmarks' figure linearly. At a limit, the default rule has a looser target."""
    multiple = ratio * tuning.BLOCKING_TARGET if steering.target is None else ratio
    return MORE_STEPS[reading.normalizes, 2 if reading.workers <= 2 else 8] * (multiple - 1) / 2


def _held(ratio: float, cost: float) -> str:
    return (
        f"That holds the consensus distance at {ratio:.1f} times its target. Going by our "
        f"benchmarks, the same loss may take roughly {cost:.0%} more steps than without a "
        f"budget; {REMEDY}."
    )


def _measured(step: int, link: Link) -> str:
    bandwidth = Quantity(8 * link.bandwidth, "bit/s").render(prec=1)
    round_trip = Quantity(link.round_trip, "s").render(prec=1)
    seconds = Quantity(link.step, "s").render(prec=1)
    budget = Quantity(link.hidden_bytes, "B").render(prec=1)
    return (
        f"At step {step}, rounds get {bandwidth} with a round trip of {round_trip}, and a step "
        f"takes {seconds}, so the budget is {budget}."
    )
