"""Describes a method or a component, as plain data and as a text.

A class of the script is ``{"type": "module:Class", "params": {...}}``. A function, such as a lambda
that makes the outer optimizer, is only named.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any

import numpy as np
from torch.optim import Optimizer


def describe(method: object) -> str:
    """Return JSON with every field, so that it means the same after a default has changed."""
    return json.dumps(described(method))


def are_same(one: object, other: object) -> bool:
    """Tell whether two values are equal, also if each has its own ``functools.partial``."""
    return one == other or (described(one) == described(other) and '"object":' not in describe(one))


def described(value: Any) -> Any:
    """Return a value as plain data, which is the same in any process."""
    if isinstance(value, np.generic):
        return value.item()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, tuple | list):
        return list(map(described, value))
    if is_dataclass(value) and not isinstance(value, type):
        given = {each.name: getattr(value, each.name) for each in fields(value) if each.init}
        return _instance(type(value), given)
    kind = value.func if isinstance(value, partial) and not value.args else value
    if isinstance(kind, type) and issubclass(kind, Optimizer):
        return _instance(kind, getattr(value, "keywords", {}))
    return {"object": re.sub(r" at 0x[0-9a-f]+", "", repr(value))}


def each_described(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return arguments as plain data."""
    return {name: described(value) for name, value in arguments.items()}


def _instance(kind: type, arguments: Mapping[str, Any]) -> dict[str, Any]:
    params = each_described(arguments)
    if kind.__module__.startswith(("consensus_opt.", "torch.optim.")):
        return {"type": kind.__name__, **params}
    return {"type": f"{kind.__module__}:{kind.__qualname__}", "params": params}


def as_text(data: Any) -> str:
    """Return plain data in the notation of calls. It has no single quote, for the shell's sake."""
    if isinstance(data, list | tuple):
        return f"[{', '.join(map(as_text, data))}]"
    if not isinstance(data, Mapping):
        return json.dumps(data) if isinstance(data, str) else repr(data)
    if isinstance(name := data.get("type"), str) and name.isidentifier():
        arguments = (as_keyword(key, value) for key, value in data.items() if key != "type")
        return f"{name}({', '.join(arguments)})"
    items = (f"{as_text(key)}: {as_text(value)}" for key, value in data.items())
    return f"{{{', '.join(items)}}}"


def as_keyword(key: str | int, data: Any) -> str:
    """Return an argument as a call has it; one without a name has its position as the key."""
    return as_text(data) if isinstance(key, int) else f"{key}={as_text(data)}"


def as_json(key: str | int, data: Any) -> str:
    """Return an argument as a JSON object has it."""
    return f'"{key}": {json.dumps(data, default=repr, skipkeys=True)}'
