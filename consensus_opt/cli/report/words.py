"""Texts and lists as they stand in the report's sentences."""

from collections.abc import Sequence
from typing import NamedTuple


class Finding(NamedTuple):
    """What the records show about a topic, and what to change if the figures call for it."""

    topic: str
    text: str
    advice: str = ""


def printable(text: str) -> str:
    """Spell out the characters that could steer a terminal, as Python's literals do."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def listed(items: Sequence[str], most: int = 4) -> str:
    """Return "a, b and c"; beyond ``most`` items, the first ones and how many more."""
    if len(items) > most:
        items = [*items[: most - 1], f"{len(items) - most + 1:,} more"]
    return " and ".join(filter(None, [", ".join(items[:-1]), items[-1]]))
