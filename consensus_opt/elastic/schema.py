"""Reads JSON from the store or from a peer, and checks it against the type that is expected."""

from __future__ import annotations

import json
from functools import cache
from types import UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints

_SHOWN = 120
"""Characters of a value that a message quotes."""
_WORDS = {bool: "true or false", str: "a string", float: "a number", int: "an integer from 0"}
_fields = cache(get_type_hints)


class Malformed(ValueError):
    """Data is not what a node of this job writes; the message says what was found instead."""

    def __init__(self, what: str, found: object, expected: str) -> None:
        super().__init__(f"{what} is {quoted(found)}, and must be {expected}")


def quoted(found: object) -> str:
    """Return the beginning of a value, for a message."""
    text = ascii(found[: _SHOWN + 1] if isinstance(found, (bytes, str, list)) else found)
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}..."


def parse(kind: Any, data: bytes, what: str = "the value") -> Any:
    """Return the value that this JSON stands for; see :func:`read`."""
    try:
        value = json.loads(data)
    except (ValueError, RecursionError):
        raise Malformed(what, data, "JSON") from None
    return read(kind, value, what)


def read(kind: Any, value: Any, what: str = "the value") -> Any:
    """Return JSON data as a value of this type, or raise ``Malformed``.

    A named tuple is the list of all its fields. If it has a method ``check``, that is called.
    Integers count something, so they are not negative, and they fit in 64 bits.
    """
    origin, parts = get_origin(kind), get_args(kind)
    if kind is Any:
        return value
    if origin is UnionType:  # only "X | None" occurs
        return None if value is None else read(parts[0], value, what)
    if origin is Literal:
        require(value in parts, what, value, f"one of {parts}")
        return value
    if origin is dict:
        require(isinstance(value, dict), what, value, "an object")
        return {key: read(parts[1], each, f"an entry of {what}") for key, each in value.items()}
    if kind in _WORDS:
        is_count = type(value) is int and 0 <= value < 2**63
        fits = kind in (int, float) if is_count else kind is not int and type(value) is kind
        require(fits, what, value, _WORDS[kind])
        return value
    require(isinstance(value, list), what, value, "a list")
    if origin is list:
        return [read(parts[0], each, f"an entry of {what}") for each in value]
    if origin is tuple:
        require(len(value) == len(parts), what, value, f"a list of {len(parts)} values")
        return tuple(read(*each, f"an entry of {what}") for each in zip(parts, value, strict=True))
    return _named_tuple(kind, value, what)


def _named_tuple(kind: Any, values: list[Any], what: str) -> Any:
    fields = _fields(kind)
    if len(values) != len(fields):
        raise Malformed(what, values, f"a list of the {len(fields)} fields {', '.join(fields)}")
    pairs = zip(fields.items(), values, strict=True)
    found = kind(*(read(part, each, f"the field {name}") for (name, part), each in pairs))
    if hasattr(found, "check"):
        found.check()
    return found


def require(holds: object, what: str, found: object, expected: str) -> None:
    """Raise ``Malformed`` unless a condition holds."""
    if not holds:
        raise Malformed(what, found, expected)
