"""Reads a method as the configuration file or the command line of a framework spells it."""

from __future__ import annotations

import ast
import json
from collections.abc import Mapping
from contextlib import suppress
from inspect import signature
from typing import Any, TypeAlias

from consensus_opt.integrations.from_json import RECIPES, make, read
from consensus_opt.integrations.from_json.values import TYPES, snake_case, tidied, typed
from consensus_opt.methods import Method

MethodLike: TypeAlias = str | dict[str, Any] | Method
_NAMES = ("method", "class_path", "name", "type")
_ARGUMENTS = ("init_args", "dict_kwargs", "params")
_COMPONENTS = {each.__name__: each for classes in TYPES.values() for each in classes}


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
    """Read a name, an object in JSON, or a call. Nothing in the text is evaluated."""
    with suppress(SyntaxError, TypeError, ValueError, RecursionError):
        if text.lstrip().startswith("{"):
            return json.loads(text)
        if "(" not in text:
            return {"method": text}
        call = ast.parse(text.strip(), mode="eval").body
        if isinstance(call, ast.Call):
            return _call(call, "method", RECIPES)
    raise ValueError(
        f"method is {text!r}, which is no name, no JSON and no call with keywords and plain "
        "values; write for example controlled_streaming, or dppf(period=4)"
    )


def _call(call: ast.Call, key: str, known: Mapping[str, Any]) -> dict[str, Any]:
    """Return a call as JSON has it, with its name under ``key`` and all arguments by keyword."""
    path = ast.unparse(call.func)
    if not all(part.isidentifier() for part in path.split(".")):
        raise ValueError(path)
    name = path.rpartition(".")[2]
    function = known.get(name) or known.get(snake_case(name))
    positional = list(map(_value, call.args))
    if function is None and positional:  # the error that follows lists the known names
        return {key: name, **{str(index): each for index, each in enumerate(positional)}}
    named = signature(function).bind_partial(*positional).arguments if function else {}
    for each in call.keywords:
        if each.arg is None or each.arg in named:
            raise ValueError(each.arg)
        named[each.arg] = _value(each.value)
    return {key: name, **named}


def _value(node: ast.expr) -> Any:
    """Return a literal, a component such as ``Constant(0.5)``, or a word without its quotes."""
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Call) and ast.unparse(node.func) in _COMPONENTS:
        return _call(node, "type", _COMPONENTS)
    return ast.literal_eval(node)
