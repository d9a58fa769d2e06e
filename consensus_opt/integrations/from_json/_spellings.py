"""Reads a method as the configuration file or the command line of a framework spells it."""

from __future__ import annotations

import ast
import json
from collections.abc import Mapping
from typing import Any, TypeAlias

from consensus_opt.integrations.from_json import make, read
from consensus_opt.integrations.from_json.values import tidied, typed
from consensus_opt.methods import Method

MethodLike: TypeAlias = str | dict[str, Any] | Method
_NAMES = ("method", "class_path", "name", "type")
_ARGUMENTS = ("init_args", "dict_kwargs", "params")


def as_method(given: object) -> Method:
    """Return the method that a text or a mapping describes.

    These all give the same one::

        "quantized_gradients(bits=8)"
        {"method": "quantized_gradients", "bits": 8}
        {"class_path": "consensus_opt.quantized_gradients", "init_args": {"bits": 8}}
        {"quantized_gradients": {"bits": 8}}
        {"gradient_bits": 8}
    """
    if isinstance(given, Method):
        return given
    if not isinstance(given, str | Mapping):
        raise TypeError(
            f"method is {given!r}; it must be a Method, its name or a mapping; write "
            'method=quantized_gradients(), or method="quantized_gradients"'
        )
    mapping = _parsed(given) if isinstance(given, str) else given
    settings = tidied(mapping)

    # The name is the value of a key such as "method", or else the only key.
    names = [settings[key] for key in _NAMES if key in settings]
    settings = {key: value for key, value in settings.items() if key not in _NAMES}
    has_only_mappings = all(isinstance(each, Mapping | None) for each in settings.values())
    if not names and len(settings) == 1 and has_only_mappings:
        name, arguments = settings.popitem()
        names = [name]
        settings = arguments or {}
    names = [str(name).rpartition(".")[2] for name in names]  # without the module's path

    # The arguments stand beside the name, or below a key such as "init_args".
    for key in _ARGUMENTS:
        nested = settings.pop(key, None)
        settings |= nested or {}

    has_only_fields = settings.keys() <= Method.__annotations__.keys()
    if settings and names in ([], ["Method"]) and has_only_fields:
        return Method(**typed(settings, "Fields"))
    if len(names) != 1:
        raise ValueError(
            f"method is {given!r}, which has to name one method; write for example "
            '{"method": "quantized_gradients", "bits": 8}'
        )
    return read(settings | {"method": names[0]}, {}, make)


def _parsed(text: str) -> Any:
    """Read a name, an object in JSON, or a call whose arguments are literals with keywords."""
    try:
        if text.lstrip().startswith("{"):
            return json.loads(text)
        if "(" not in text:
            return {"method": text}
        call = ast.parse(text.strip(), mode="eval").body
        if isinstance(call, ast.Call) and not call.args:
            arguments = {each.arg: ast.literal_eval(each.value) for each in call.keywords}
            return {"method": ast.unparse(call.func), **arguments}
    except (SyntaxError, ValueError):
        pass
    raise ValueError(
        f"method is {text!r}, which is no name, no JSON and no call with keywords and plain "
        "values; write for example quantized_gradients(bits=8)"
    )
