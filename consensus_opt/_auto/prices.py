"""What each ``tolerance`` of ``controlled_streaming()`` sent and cost in ``benchmarks.tolerances``.

``auto()`` and ``plan`` choose a method by these figures, and ``report`` gives its advice from them.
A test compares them with the kept runs.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from consensus_opt.methods._auto import MAX_GAP


class Price(NamedTuple):
    """What a tolerance took; each figure is that of the worst task.

    Attributes:
        gap: The held-out loss above DDP's after as many steps; at least 0.
        steps: The steps to the same loss as DDP, divided by DDP's.
        share: The mean share of the model in a round that ran in the background.
        waits: The share of the steps that blocked on their round.
        bits: The mean bits per parameter in such a round.
        points: The accuracy below DDP's after as many steps, in percentage points; at least 0.
    """

    gap: float
    steps: float
    share: float
    waits: float
    bits: float
    points: float = 0.0

    @property
    def load(self) -> float:
        """The mean bits per parameter over all steps."""
        return (1 - self.waits) * self.share + self.waits * self.bits


PRICES: dict[str, dict[int, dict[float, Price]]] = {
    "Adam": {
        2: {
            1: Price(0.004, 1.01, 0.83, 0.13, 1, 0),
            0.5: Price(0.001, 1, 0.85, 0.67, 1.02, 0),
            3: Price(0.018, 1.04, 0.32, 0, 0, 0),
        },
        8: {
            1: Price(0.000, 1, 0.89, 0.79, 1.22, 0),
            0.5: Price(0.000, 1, 0.93, 0.94, 1.75, 0),
            3: Price(0.057, 1.13, 0.84, 0.01, 1, 0),
        },
    },
    "Muon": {
        2: {
            1: Price(0.019, 1.04, 0.77, 0.32, 1, 0),
            0.5: Price(0.000, 1, 0.84, 0.72, 1.15, 0),
            3: Price(0.021, 1.05, 0.44, 0, 0, 0),
        },
        8: {
            1: Price(0.006, 1.01, 0.89, 0.81, 1.3, 0),
            0.5: Price(0.000, 1, 0.84, 0.95, 1.86, 0),
            3: Price(0.024, 1.05, 0.85, 0.09, 1, 0),
        },
    },
    "SGD": {
        2: {
            1: Price(0.050, 1.21, 0.79, 0.25, 1.02, 1.73),
            0.5: Price(0.032, 1.14, 0.84, 0.77, 1.42, 0.95),
            3: Price(0.081, 1.38, 0.27, 0.02, 1.22, 3.21),
        },
        8: {
            1: Price(0.009, 1.04, 0.9, 0.84, 1.75, 0.41),
            0.5: Price(0.003, 1.01, 0.87, 0.98, 2.51, 0),
            3: Price(0.097, 1.53, 0.79, 0.1, 1.04, 3.69),
        },
    },
}
"""By kind of optimizer, number of workers and tolerance."""
WORKERS = (2, 8)
LOW_RANK_SHARE, LOW_RANK_PARAMS = 1 / 16, 3.2e6
"""With this share, two workers kept the GPT of ``benchmarks.low_rank`` within the default gap."""
GAP_OF_A_LATE_STEP = 0.03
"""What each step of ``round_trip`` after the first added there, with two workers."""
LOOSE_GAP = 0.06
"""The least gap of a tolerance above 1 without Adam: on another seed, Muon's was 0.051."""
STEPS_FOR_GAP = 2.3
"""The share of further steps that make up for a gap of 1, as in the prices of Adam."""
WORTH_IT = 0.9
"""Another setting is advised only if it needs less than this fraction of the time."""
LEAD = 1.05
"""Workers stay identical, and control may block, unless that takes longer by this factor.

Set to half of the tenth by which ``auto()`` may be slower, which leaves room for errors."""
CLEAR = 1.25
"""A lead by less than this factor is within the noise of the measurements."""
ENOUGH_STEPS = 100
"""A shorter run gets no advice on its tolerance: its first steps send the most."""
OUTLASTS = (
    "Rounds outlast the steps that hide them. If the link's round trip is about a step or longer, "
    "take larger batches or accumulate gradients; or set round_trip, which raises the loss."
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


def without_blocking(price: Price) -> Price:
    """Return the price of a control whose blocking rounds overlap instead, with one bit.

    With two workers, that changed no loss in ``benchmarks.real_size``.
    """
    return price._replace(share=(1 - price.waits) * price.share + price.waits, waits=0, bits=0)


def low_rank_share(params: int, workers: int) -> float:
    """Return the share of the signs' bytes with which low-rank messages keep the default gap.

    The same rank takes a larger share of a narrower model. We count on no gain from a wider one,
    because none was measured. Eight workers needed about eight times the share of two.
    """
    narrower = max(1.0, math.sqrt(LOW_RANK_PARAMS / params))
    return LOW_RANK_SHARE * narrower * math.pow(workers / 2, 1.5)


def of_low_rank(params: int, workers: int, share: float, round_trip: int) -> Price:
    """Return the price of low-rank messages; their gap falls as the share rises."""
    gap = MAX_GAP * low_rank_share(params, workers) / share + GAP_OF_A_LATE_STEP * (round_trip - 1)
    gap = round(gap, 3)
    return Price(gap, 1 + STEPS_FOR_GAP * gap, share, waits=0, bits=0)


def faster(kind: str, workers: int, tolerance: float, waited: float) -> tuple[float, float] | None:
    """Return a tolerance that would reach the same loss sooner, and its factor on the steps.

    ``waited`` is the share of the time in waiting, which is taken to fall as the bits do. That errs
    toward no change, because the background hides the first bits.
    """
    prices = PRICES[kind][measured_as(workers)]
    now = prices[max(each for each in prices if each <= max(min(prices), tolerance))]
    times = {
        each: price.steps / now.steps * (1 - waited + waited * price.load / now.load)
        for each, price in prices.items()
        if each > tolerance
    }
    best = min(times, key=times.__getitem__, default=None)
    if best is None or times[best] >= WORTH_IT:
        return None
    return best, max(1.0, prices[best].steps / now.steps)
