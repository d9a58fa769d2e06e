"""Makes the method of a description, wherever that comes from."""

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import RECIPES
from consensus_opt.methods.description.refusal import Refusal, guess, refusing
from consensus_opt.methods.description.syntax import (
    Settings,
    flattened,
    is_auto,
    settings_of,
    squeezed,
)
from consensus_opt.methods.description.writing import as_json, as_keyword, described
from consensus_opt.migrations.descriptions import upgrade_description
lazy from consensus_opt.methods.description import validation  # pydantic is slow to import

Check = Callable[[Method, Settings], object]
"""Raises if a method does not go with the further settings, or with the place that reads it."""


def read_method(given: object, source: str) -> Method:
    """Return the method of any spelling; ``ValueError`` says what is wrong with ``source``."""
    is_call = isinstance(given, str) and not given.lstrip().startswith("{")
    with refusing(source, as_keyword if is_call else as_json):
        return read(settings_of(given))[0]


def rebuild(text: str, active: Method | None = None) -> Method:
    """Return the method of a checkpoint, whose size has no limit; ``active`` if it is the same.

    Raises:
        ValueError: If it has a component that only the script can make.
    """
    saved = json.loads(upgrade_description(text))
    if active is not None and saved == described(active):
        return active
    try:
        return read(flattened(saved, "method"))[0]
    except Refusal as refusal:
        raise ValueError(
            "the saved job has changed its method to one that cannot be made from the checkpoint "
            f"({refusal.reason}); call optimizer.set_method() with that method before you load"
        ) from None


def read(
    settings: Settings, check: Check = lambda *_: None, **options: Any
) -> tuple[Method, Settings]:
    """Return the method, and the values of the further keys, whose annotations ``options`` has."""
    name = settings.get("method")
    given = {key: value for key, value in settings.items() if key != "method"}
    if ":" in str(name) and isinstance(name, str):  # the script's own subclass of Method
        name, given = validation.verbatim({"type": name, "params": given}), {}
    recipe = _recipe(name)

    def build(**arguments: Any) -> tuple[Method, Settings]:
        values = {key: arguments.pop(key) for key in options if key in arguments}
        fields = arguments.pop("replace", None) or {}
        method = replace(recipe(**arguments), **fields)
        check(method, values)
        return method, values

    def attempt(given: Settings) -> tuple[Method, Settings]:
        arguments = validation.checked(recipe, given, **options, replace=dict)
        result: tuple[Method, Settings] = validation.made(build, arguments)
        return result

    given = {key: value for key, value in given.items() if not is_auto(value)}
    try:
        return attempt(given)
    except Refusal as refusal:
        if not refusal.given and not refusal.advice:
            refusal.given, refusal.advice = _at_fault(given, attempt)
        raise


def _recipe(name: object) -> Callable[..., Method]:
    if isinstance(name, Method):

        def method() -> Method:
            return name

        return method
    known = {squeezed(key): each for key, each in RECIPES.items()} | {"method": Method}
    if not isinstance(name, str) or squeezed(name) not in known:
        reason = f"it has to name a method{guess(name, RECIPES)}; known are {', '.join(RECIPES)}"
        raise Refusal(reason, {} if name is None else {"method": name})
    return known[squeezed(name)]


def _at_fault(given: Settings, attempt: Any) -> tuple[Settings, Settings]:
    """Return the arguments that have to go, or else one that an example cures, and that example."""
    found = {}
    for key, value in given.items():
        with suppress(Refusal):
            attempt({name: each for name, each in given.items() if name != key})
            found[key] = value
    for key in () if found else sorted(given.keys() & validation.EXAMPLES.keys()):
        example = {key: validation.EXAMPLES[key]}
        with suppress(Refusal):
            attempt(given | example)
            return {key: given[key]}, example
    return found or given, {}
