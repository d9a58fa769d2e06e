"""What is wrong with a description, in fields, and the one place that words it."""

import difflib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

_SYNONYMS = {"lambda": "lam", "push": "lam", "alpha": "pull", "graph": "topology"} | dict.fromkeys(
    ("tau", "h", "interval", "local_steps", "sync_every"), "period"
)
"""What papers and other libraries call our arguments."""


@dataclass
class Refusal(Exception):
    """A fault of a description. It is no ``ValueError``, so that it passes through pydantic.

    Attributes:
        reason: What is allowed.
        given: The arguments at fault, with their values.
        advice: Arguments to write instead.
    """

    reason: str
    given: Mapping[Any, Any] = field(default_factory=dict)
    advice: Mapping[str, Any] = field(default_factory=dict)


def given_twice(key: object, given: Mapping[Any, Any]) -> Refusal:
    """Return the refusal of an argument that has two values."""
    return Refusal(f"{key} is given twice; leave one out", given)


@contextmanager
def refusing(source: str, spell: Callable[[str, Any], str]) -> Iterator[None]:
    """Raise a :class:`Refusal` as a ``ValueError``, with arguments as this source spells them."""
    try:
        yield
    except Refusal as refusal:
        given = " and ".join(shortened(spell(*each)) for each in refusal.given.items())
        advice = "".join(f"; write {spell(*each)}" for each in refusal.advice.items())
        verdict = f"has {shortened(given, 300)}" if given else "is refused"
        raise ValueError(f"{source} {verdict}: {shortened(refusal.reason, 560)}{advice}") from None


def shortened(text: str, limit: int = 80) -> str:
    """Return a text without its middle, if it is longer than the limit."""
    return text if len(text) <= limit else f"{text[: limit // 2]} ... {text[-limit // 2 :]}"


def guess(given: object, known: Iterable[str]) -> str:
    """Return " (did you mean ...?)" if one of the known names is close."""
    name, by_name = shortened(str(given)).lower(), {each.lower(): each for each in known}
    found = difflib.get_close_matches(_SYNONYMS.get(name, name), by_name, n=1, cutoff=0.7)
    return f' (did you mean "{by_name[found[0]]}"?)' if found else ""
