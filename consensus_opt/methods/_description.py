"""Describes a method in JSON, so that saved state can name it in plain types (contract C8).

Reading a description imports no module of the script, and calls only the constructors of frozen
dataclasses. A function, such as a lambda that makes the outer optimizer, is only named.
"""

from __future__ import annotations

import json
import re
import sys
from dataclasses import fields, is_dataclass
from functools import partial, reduce
from importlib import import_module
from typing import Any

import numpy as np
from torch.optim import Optimizer

from consensus_opt.methods.method import Method


def describe(method: object) -> str:
    """Return a text that is the same for equal methods, in any process."""
    return json.dumps(_described(method))


def are_same(one: Method, other: Method) -> bool:
    """Tell whether two methods are equal, also if each has its own ``functools.partial``."""
    text = describe(one)
    return one == other or (text == describe(other) and '"object": ' not in text)


def rebuild(text: str) -> Method:
    """Return the method of a description.

    Raises:
        ValueError: If it has a component that only the script can make.
    """
    try:
        method: Method = _rebuilt(json.loads(text))
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError(
            "the saved job has changed its method to one that cannot be made from the checkpoint "
            f"({error}); call optimizer.set_method() with that method before you load"
        ) from error
    return method


def _described(value: Any) -> Any:
    if isinstance(value, np.generic):
        return value.item()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, tuple | list):
        return list(map(_described, value))
    if is_dataclass(value) and not isinstance(value, type):
        given = {each.name: getattr(value, each.name) for each in fields(value) if each.init}
        return {"class": _name(type(value)), "arguments": _each(given)}
    kind = value.func if isinstance(value, partial) and not value.args else value
    if isinstance(kind, type) and issubclass(kind, Optimizer):
        return {"optimizer": _name(kind), "arguments": _each(getattr(value, "keywords", {}))}
    return {"object": re.sub(r" at 0x[0-9a-f]+", "", repr(value))}


def _each(arguments: dict[str, Any]) -> dict[str, Any]:
    return {name: _described(value) for name, value in arguments.items()}


def _name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _rebuilt(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(map(_rebuilt, value))
    if not isinstance(value, dict):
        return value
    if "object" in value:
        raise TypeError(f"it has {value['object']}")
    kind = _find(value.get("class") or value["optimizer"])
    arguments = {name: _rebuilt(each) for name, each in value["arguments"].items()}
    arguments.pop("column_scales", None)  # format 16 has it
    if "optimizer" in value and issubclass(kind, Optimizer):
        return partial(kind, **arguments)
    if not (isinstance(kind, type) and kind.__dataclass_params__.frozen):  # type: ignore[attr-defined]
        raise TypeError(f"{kind!r} is no frozen dataclass")
    return kind(**arguments)


def _find(name: str) -> Any:
    module, _, path = name.partition(":")
    if module.startswith("consensus_opt."):
        import_module(module)  # a later release may have moved it
    if module not in sys.modules:
        raise TypeError(f"it has {path} of {module}, which is not imported")
    return reduce(getattr, path.split("."), sys.modules[module])
