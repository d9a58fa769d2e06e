"""What each ``tolerance`` of ``controlled_streaming()`` sent and cost in the race of docs/speed.md.

``plan``, ``report`` and the summary give their advice from these figures, which a test compares
with the kept runs. No decision of the method depends on them.
"""

from __future__ import annotations

from typing import NamedTuple


class Price(NamedTuple):
    """What a tolerance took; each figure is that of the worst task.

    Attributes:
        gap: The held-out loss above DDP's after as many steps; at least 0.
        steps: The steps to the same loss as DDP, divided by DDP's.
        share: The mean share of the model in a round that ran in the background.
        waits: The share of the steps that waited for their round.
        bits: The mean bits a value in such a round.
    """

    gap: float
    steps: float
    share: float
    waits: float
    bits: float

    @property
    def load(self) -> float:
        """The mean bits a value over all steps."""
        return (1 - self.waits) * self.share + self.waits * self.bits


PRICES: dict[str, dict[int, dict[float, Price]]] = {
    "Adam": {
        2: {1: Price(0.007, 1.02, 0.3, 0, 0)},
        8: {1: Price(0.022, 1.05, 0.53, 0.55, 1), 2: Price(0.094, 1.23, 0.45, 0, 0)},
    },
    "Muon": {
        2: {1: Price(0.022, 1.05, 0.55, 0.03, 1), 1.5: Price(0.062, 1.14, 0.32, 0, 0)},
        8: {1: Price(0.016, 1.04, 0.46, 0.6, 1), 2: Price(0.045, 1.1, 0.6, 0.19, 1)},
    },
    "SGD": {
        2: {1: Price(0.050, 1.22, 0.38, 0.23, 0.33), 1.5: Price(0.073, 1.33, 0.23, 0.02, 0.47)},
        8: {1: Price(0.038, 1.16, 0.26, 0.85, 0.51), 2: Price(0.056, 1.24, 0.19, 0.67, 0.36)},
    },
}
"""By kind of optimizer, number of workers and tolerance."""
WORKERS = (2, 8)
WORTH_IT = 0.9
"""Another setting is advised only if it needs less than this fraction of the time."""
CLEAR = 1.25
"""A lead by less than this factor is within the noise of the measurements."""
ENOUGH_STEPS = 100
"""A shorter run gets no advice on its tolerance: its first steps send the most."""
OUTLASTS = (
    "Rounds outlast the steps that hide them. If the link's round trip is about a step or longer, "
    "only longer steps help: larger batches, or gradient accumulation."
)
_NAMES = {
    "Adam": "adam adamw adamax nadam radam fusedadam deepspeedcpuadam",
    "Muon": "muon lion lamb fusedlamb lars rmsprop adafactor adagrad adadelta shampoo soap",
    "SGD": "sgd nesterov asgd",
}
KINDS = {name: kind for kind, names in _NAMES.items() for name in names.split()}
"""The nearest measured kind, by an optimizer's name; Muon stands for others that normalize."""


def measured_as(workers: int) -> int:
    """Return the number of workers whose prices count for so many."""
    return min(WORKERS) if workers <= min(WORKERS) else max(WORKERS)


def faster(kind: str, workers: int, tolerance: float, waited: float) -> tuple[float, float] | None:
    """Return a tolerance that would reach the same loss sooner, and its factor on the steps.

    ``waited`` is the share of the time in waiting, which is taken to fall as the bits do. That errs
    toward no change, because the background hides the first bits.
    """
    prices = PRICES[kind][measured_as(workers)]
    now = prices[max(each for each in prices if each <= max(1, tolerance))]
    times = {
        each: price.steps / now.steps * (1 - waited + waited * price.load / now.load)
        for each, price in prices.items()
        if each > tolerance
    }
    best = min(times, key=times.__getitem__, default=None)
    if best is None or times[best] >= WORTH_IT:
        return None
    return best, max(1.0, prices[best].steps / now.steps)
