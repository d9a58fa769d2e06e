"""Quantities as people write them: 25.6M parameters, 10Gbit a second, 50us.

Ambiguous input is refused: a factor of 8 or of 1000 in a plan is easy to miss.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable

from quantiphy import Quantity

_PREFIXES = {"": 1.0} | {p: 1e3**i for i, p in enumerate("kmgt", 1)}
_PREFIXES |= {f"{p}i": 1024.0**i for i, p in enumerate("kmgt", 1)}
_COUNTS = _PREFIXES | {"million": 1e6, "b": 1e9, "bn": 1e9, "billion": 1e9}
_SECONDS = {"": 1.0, "s": 1.0, "sec": 1.0, "seconds": 1.0, "min": 60.0, "ms": 1e-3, "msec": 1e-3}
_SECONDS |= dict.fromkeys(("u", "us", "μ", "μs"), 1e-6) | {"n": 1e-9, "ns": 1e-9}


def count(text: str) -> int:
    """Return a number of things: "25.6M", "350m", "7B" (billions), "25,557,032"."""
    return round(_read(text, _count, "25.6M"))


def bandwidth(text: str) -> float:
    """Return bytes a second: "10Gbit", "10Gb/s", "10Gbps" (bits); "1.25GB/s", "1GiB/s" (bytes)."""
    return _read(text, _bandwidth, "10Gbit or 1.25GB/s")


def duration(text: str) -> float:
    """Return seconds: "50us", "250ms", "0.25s", "0,25", "2min"."""
    return _read(text, _duration, "50us or 0.25")


def scaled(value: float, unit: str) -> str:
    """Write a number with three digits and a prefix: ``scaled(1.024e8, "B")`` is "102 MB"."""
    if unit == "s" and value >= 999.5:  # nobody reads kiloseconds
        return f"{value / 3600:,.1f} h" if value >= 3600 else f"{value / 60:.1f} min"
    return Quantity(value, unit).render(prec=2)


def _read(text: str, convert: Callable[[str, str], float], example: str) -> float:
    plain = re.sub(r"[\s\ufeff\u200b_'\"]", "", unicodedata.normalize("NFKC", text))
    found, cause = re.fullmatch(r"\+?([\d.,]+(?:[eE][+-]?\d+)?)(.*)", plain), ""
    try:
        if found and 0 < (value := convert(*found.groups())) <= 1e15:
            return value
    except KeyError as error:
        cause = f" ({error} is no such unit)"
    except ValueError as error:
        cause = f" ({error})"
    raise ValueError(f"{text!r} must be a positive number with its unit{cause}; write {example}")


def _number(digits: str, is_integer: bool = False) -> float:
    if re.fullmatch(r"[1-9]\d{0,2},(?!000)\d{3}", digits) and not is_integer:
        raise ValueError("the comma may separate thousands or decimals")
    has_thousands = re.fullmatch(r"[1-9]\d{0,2}(,\d{3})+(\.\d*)?", digits)
    return float(digits.replace(",", "" if has_thousands else "."))


def _count(digits: str, unit: str) -> float:
    if not unit and re.fullmatch(r"[1-9]\d{0,2}(\.\d{3})+", digits):
        digits = digits.replace(".", "")
    value = _number(digits, is_integer=not unit) * _COUNTS[unit.lower()]
    if value < 1 or not (unit or value.is_integer()):
        raise ValueError("a count is a whole number")
    return value


def _bandwidth(digits: str, unit: str) -> float:
    found = re.fullmatch(r"([kmgt]i?|)(bits?|be|bytes?|b)(/s|/sec|ps|)", unit, re.IGNORECASE)
    if not found or re.fullmatch(r"[mgt]i?b(/s|/sec)?|.*BPS", unit):
        raise ValueError("it has to say whether it counts bits or bytes")
    is_bytes = found[2] == "B" or found[2].lower().startswith("byte")
    return _number(digits) * _PREFIXES[found[1].lower()] / (1 if is_bytes else 8)


def _duration(digits: str, unit: str) -> float:
    if unit.lower() == "m":
        raise ValueError("m may be ms or min")
    return _number(digits) * _SECONDS[unit.lower()]
