"""Quantities as people write them: 25.6M parameters, 10Gbit a second, 50us.

Ambiguous input is refused: a factor of 8 or of 1000 in a plan is easy to miss.
"""

from contextlib import suppress

from quantiphy import InvalidNumber, Quantity

_BYTES = dict.fromkeys(("bit", "bit/s", "b/s", "bps"), 1 / 8) | {"B": 1.0, "B/s": 1.0}
_SECONDS = {"": 1.0, "s": 1.0}


def count(text: str) -> int:
    """Return a number of parameters: "25.6M", "7B" (billions), "25557032"."""
    if text.endswith("B") and not text[-2:-1].isalpha():  # "MB" is a size
        text = f"{text[:-1]}G"
    return round(_read(text, {"": 1.0}, "25.6M or 7B", least=100))


def bandwidth(text: str) -> float:
    """Return bytes a second: "10Gbit", "10Gb/s", "10Gbps" (bits); "1.25GB/s", "1GiB/s" (bytes)."""
    return _read(text, _BYTES, "10Gbit or 1.25GB/s", least=1)


def duration(text: str) -> float:
    """Return seconds: "50us", "250ms", "0.25s", "0.25"."""
    return _read(text, _SECONDS, "50us or 0.25", least=1e-12)


def scaled(value: float, unit: str) -> str:
    """Write a number with three digits and a prefix: ``scaled(1.024e8, "B")`` is "102 MB"."""
    if unit == "s" and value >= 999.5:  # nobody reads kiloseconds
        return f"{value / 3600:,.1f} h" if value >= 3600 else f"{value / 60:.1f} min"
    return Quantity(value, unit).render(prec=2)


def _read(text: str, factors: dict[str, float], example: str, least: float) -> float:
    """Parse a number with one of the units in ``factors``, or raise ``ValueError``.

    A comma is refused because it may separate thousands or decimals, and a final "m" because it may
    stand for minutes.
    """
    with suppress(InvalidNumber, KeyError):
        quantity = Quantity(text, binary=True)
        value = float(quantity) * factors[quantity.units]
        if least <= value <= 1e15 and "," not in text and not text.rstrip().endswith("m"):
            return value
    raise ValueError(f"{text!r} must be a positive number with its unit; write {example}")
