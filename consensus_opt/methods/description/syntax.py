"""Turns any spelling of a description into plain data. Nothing in a text is evaluated.

One small grammar covers calls, JSON and YAML's inline form. A word needs no quotes, because shells
take them away, and because ``1bit``, ``1/32`` and ``torus:4`` are values to whoever types them.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from consensus_opt.methods.description.refusal import Refusal, given_twice, shortened

MAX_CHARACTERS = 50_000
MAX_DEPTH = 16
Settings = dict[Any, Any]
"""Arguments by their names. One that was given without a name has its position as the key."""

_STRAIGHT_QUOTES = str.maketrans("\u201c\u201d\u201e\u2018\u2019", '"""\'\'')
_QUOTED = r"""(?:"(?:\\.|[^"\\])*"|'[^']*')"""
_WORD = r"""[^][(){},="']*"""
_CONSTANTS = {"true": True, "false": False, "none": None, "null": None}
_COMMENT = re.compile(r"(_|#|//|\$|comment).*|notes?|description")
"""JSON has no comments, so people write them as keys."""
_TOO_DEEP = f"it is nested more than {MAX_DEPTH} levels deep, which is the limit"


class _Parser:
    """Reads a text from left to right."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0

    def whole(self) -> Any:
        value = self._value(depth=0)
        if self._take(r"\Z") is None:
            raise self._unexpected("an opening bracket, or nothing,")
        return value

    def _take(self, pattern: str) -> str | None:
        """Move past what matches here, after any space, and return it."""
        found = re.compile(rf"\s*({pattern})").match(self._text, self._position)
        if found is None:
            return None
        self._position = found.end()
        return found[1].strip()

    def _value(self, depth: int) -> Any:
        if depth > MAX_DEPTH:
            raise Refusal(_TOO_DEEP)
        if quoted := self._take(_QUOTED):
            return _literal(quoted)
        if self._take(r"\{"):
            return self._items({}, "}", depth, before_value="[:=]")
        if opening := self._take(r"[(\[]"):
            return list(self._items({}, ")" if opening == "(" else "]", depth).values())
        if not (word := self._take(_WORD)):
            raise self._unexpected("a value")
        if self._take(r"\("):
            return self._items({"type": word}, ")", depth, before_value="=")
        return _literal(word)

    def _items(self, items: Settings, closing: str, depth: int, before_value: str = "") -> Settings:
        """Read up to the closing bracket. With ``before_value``, values may have names."""
        named = rf"(?:{_QUOTED}|[\w-]+)\s*{before_value}"
        position, has_names = 0, False
        while not self._take(re.escape(closing)):
            if before_value and (name := self._take(named)):
                key, has_names = _literal(name[:-1].strip()), True
            elif has_names or closing == "}":
                raise self._unexpected("the name of an argument")
            else:
                key, position = position, position + 1
            if key in items:
                raise given_twice(key, {})
            items[key] = self._value(depth + 1)
            if self._take(rf",|(?={re.escape(closing)})") is None:
                raise self._unexpected(f"a comma or {closing}")
        return items

    def _unexpected(self, expected: str) -> Refusal:
        before = shortened(self._text[: self._position])
        return Refusal(
            f"{expected} has to follow {before!r}; write a name, a call with plain values, or "
            'JSON, such as auto, auto(link=40) or {"method": "auto", "link": 40}'
        )


def _literal(word: str) -> Any:
    if word.startswith('"'):
        with suppress(ValueError):
            return json.loads(word)
    if word.startswith(('"', "'")):
        return word[1:-1]
    for number in (int, float):
        with suppress(ValueError):
            return number(word)
    return _CONSTANTS.get(word.lower(), word)


def _parsed(text: str) -> Any:
    """Return the plain data of a text; a call is ``{"type": name, **arguments}``."""
    if len(text) > MAX_CHARACTERS:
        raise Refusal(f"it has {len(text):,} characters, and the limit is {MAX_CHARACTERS:,}")
    return _Parser(text.translate(_STRAIGHT_QUOTES)).whole()


def _check_depth(data: Any, depth: int = 0) -> None:
    """Refuse data that a library has parsed, if a text could not be as deep."""
    if depth > MAX_DEPTH:
        raise Refusal(_TOO_DEEP)
    if isinstance(data, Mapping | list | tuple):
        for each in data.values() if isinstance(data, Mapping) else data:
            _check_depth(each, depth + 1)


def settings_of(given: Any) -> Settings:
    """Return any spelling of a method as its arguments, with its name under ``"method"``.

    These are all the same::

        "quantized_gradients(bits=8)"
        {"method": "quantized_gradients", "bits": 8}
        {"method": "quantized_gradients(bits=8)"}
        {"class_path": "consensus_opt.quantized_gradients", "init_args": {"bits": 8}}
        {"quantized_gradients": {"bits": 8}}
    """
    _check_depth(given)
    if isinstance(given, str) and given.strip() and (data := _parsed(given)) != given:
        return settings_of(data)
    if not isinstance(given, Mapping):
        return {"method": given}
    settings = flattened(given, "method", "name")
    if "method" in settings:
        return _joined(settings_of(settings.pop("method")), settings)
    if len(settings) == 1 and isinstance(arguments := next(iter(settings.values())), Mapping):
        return _joined({"method": next(iter(settings))}, flattened(arguments, "method"))
    return settings


def flattened(given: Mapping[Any, Any], name: str, *synonyms: str) -> Settings:
    """Return an object without comments, with keys in snake case and its name under ``name``.

    As in DeepSpeed and in Lightning, the arguments may stand below a key of their own.
    """
    settings: Settings = {}
    for typed, value in given.items():
        key = typed if isinstance(typed, int) else snake_case(typed)
        if key in ("params", "init_args", "dict_kwargs") and isinstance(value, Mapping):
            settings = _joined(settings, flattened(value, name))
        elif key in ("type", "class_path", *synonyms):
            settings = _joined(settings, {name: value})
        elif not _COMMENT.fullmatch(str(key)):
            settings = _joined(settings, {key: value})
    return settings


def _joined(some: Settings, others: Settings) -> Settings:
    for key in some.keys() & others.keys():
        raise given_twice(key, {key: others[key]})
    return some | others


def snake_case(name: object) -> str:
    """Return a name as Python has it: ``Local-SGD`` and ``LocalSGD`` are ``local_sgd``."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])|[- ]", "_", str(name).strip()).lower()


def squeezed(name: object) -> str:
    """Return a name without its module, capitals and separators, by which it is looked up."""
    return snake_case(name).rpartition(".")[2].replace("_", "")


def is_auto(value: object) -> bool:
    """Tell whether a value asks for its argument's default."""
    return isinstance(value, str) and snake_case(value) == "auto"
