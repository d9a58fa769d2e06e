"""What each ``tolerance`` of ``controlled_streaming()`` sent and cost in the kept runs."""

from typing import NamedTuple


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


def measured_as(workers: int) -> int:
    """Return the number of workers whose prices count for so many."""
    return min(WORKERS) if workers <= min(WORKERS) else max(WORKERS)
