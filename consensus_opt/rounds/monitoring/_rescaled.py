"""What a method has really done to the optimizer's settings, in words for the log."""

from __future__ import annotations


class Rescaled:
    """The largest changes so far.

    Attributes:
        rate: The largest factor on the learning rate.
        decay: The largest divisor of the weight decay.
        raised: For ``beta2`` and ``alpha``, the script's value and the highest one that was used.
    """

    def __init__(self) -> None:
        self.rate = 1.0
        self.decay = 1.0
        self.raised: dict[str, tuple[float, float]] = {}

    def changes(self, up_to: str = "") -> dict[str, str]:
        """Return a phrase for each setting that has changed; ``up_to`` precedes the factors."""
        found = {}
        if _shows(self.rate):
            found["lr"] = f"multiplied the learning rate by {up_to}{self.rate:.3g}"
        if _shows(self.decay):
            found["weight_decay"] = f"divided the weight decay by {up_to}{self.decay:.3g}"
        for name, (given, used) in self.raised.items():
            found[name] = f"raised {name} from {given:.4g} to {used:.4g}"
        return found


def listed(phrases: list[str]) -> str:
    """Join phrases as in "a, b and c"."""
    *others, last = phrases
    return f"{', '.join(others)} and {last}" if others else last


def _shows(factor: float) -> bool:
    return f"{factor:.3g}" != "1"
