"""Numbers and lists as they stand in the report's sentences."""

from collections.abc import Sequence
from typing import NamedTuple


class Finding(NamedTuple):
    """What the records show about a topic, and what to change if the figures call for it."""

    topic: str
    text: str
    advice: str = ""


def percent(share: float) -> str:
    """Return a share with the digits that its size needs: "45%", "3.2%", "0.94%"."""
    return f"{share:,.0%}" if share >= 0.1 else f"{100 * round(share, 5):.2g}%"


def listed(items: Sequence[str], most: int = 4) -> str:
    """Return "a, b and c"; beyond ``most`` items, the first ones and how many more."""
    if len(items) > most:
        items = [*items[: most - 1], f"{len(items) - most + 1:,} more"]
    return " and ".join(filter(None, [", ".join(items[:-1]), items[-1]]))
