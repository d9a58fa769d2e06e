"""Reads JSON from the store or from a peer, and checks it against the type that is expected."""

import json
from functools import cache
from typing import Any

lazy import pydantic  # it is slow to import

_SHOWN = 120
"""Characters of a value that a message quotes."""


class Malformed(ValueError):
    """Data is not what a node of this job writes; the message says what was found instead."""

    def __init__(self, what: str, found: object, expected: str) -> None:
        super().__init__(f"{what} is {quoted(found)}, and must be {expected}")


def quoted(found: object) -> str:
    """Return the beginning of a value, for a message."""
    text = ascii(found[: _SHOWN + 1] if isinstance(found, (bytes, str, list)) else found)
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}..."


def parse(kind: Any, data: bytes, what: str = "the value") -> Any:
    """Return JSON as a value of this type, or raise ``Malformed``.

    A named tuple is the list of its fields. If the value has a method ``check``, that is called.
    """
    try:
        value = _validator(kind).validate_python(json.loads(data))
    except pydantic.ValidationError as error:
        first = error.errors()[0]
        place = "".join(f"[{index!r}]" for index in first["loc"])
        raise Malformed(what + place, first["input"], f"well formed ({first['msg']})") from None
    except ValueError, RecursionError:
        raise Malformed(what, data, "JSON") from None
    if hasattr(value, "check"):
        value.check()
    return value


@cache
def _validator(kind: Any) -> pydantic.TypeAdapter[Any]:
    return pydantic.TypeAdapter(kind)


def require(holds: object, what: str, found: object, expected: str) -> None:
    """Raise ``Malformed`` unless a condition holds."""
    if not holds:
        raise Malformed(what, found, expected)
