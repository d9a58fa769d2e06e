"""The recipes by their names, and the shortest call of one that makes a given method."""

import inspect
from collections.abc import Callable
from dataclasses import fields
from typing import Any

from consensus_opt.methods import Method, recipes
from consensus_opt.methods.description.writing import are_same, as_text, each_described
from consensus_opt.methods.schedules import LrPower

RECIPES: dict[str, Callable[..., Method]] = {
    name: value
    for name, value in vars(recipes).items()
    if inspect.isfunction(value) and value.__annotations__.get("return") is Method
    if not name.startswith("_")
}


def keys_of(recipe: Callable[..., Method]) -> list[str]:
    """Return the names of a recipe's arguments."""
    *keys, last = inspect.signature(recipe).parameters
    return [*keys, *(recipes.Options.__annotations__ if last == "options" else [last])]


def as_call(method: Method) -> str:
    """Return a text that ``--method`` reads as this method, such as ``dppf(period=8)``.

    Every argument is tried on the recipe, and ``replace`` has the fields that it cannot set.
    """
    recipe = RECIPES[method.name]
    found = _settings(method)
    arguments = {key: found[key] for key in keys_of(recipe) if key in found}
    made = _attempt(recipe, arguments)
    if made is None:
        return str(method)

    for key, value in list(arguments.items()):
        without = {name: each for name, each in arguments.items() if name != key}
        as_number = arguments | {key: getattr(value, "value", value)}  # in place of a schedule
        shorter = (each for each in (without, as_number) if are_same(_attempt(recipe, each), made))
        arguments = next(shorter, arguments)

    given = {each.name: getattr(method, each.name) for each in fields(method)}
    others = {key: value for key, value in given.items() if not are_same(value, getattr(made, key))}
    written = each_described(arguments) | ({"replace": each_described(others)} if others else {})
    return as_text({"type": recipe.__name__, **written}).removesuffix("()")


def _attempt(recipe: Callable[..., Method], arguments: dict[str, Any]) -> Method | None:
    try:
        return recipe(**arguments)
    except TypeError, ValueError:
        return None


def _settings(method: Method) -> dict[str, Any]:
    """Return what a method holds, under the names that recipes have for it."""
    force, parts, outer = method.force, method.parts, method.outer
    found: dict[str, Any] = {"bits": method.gradient_bits, "pull": force.pull}
    for holder in (
        method.timing,
        method.average,
        method.control,
        method.auto,
        method.low_rank,
        method,
    ):
        found |= getattr(holder, "__dict__", {})
    found |= {"lam": force.push} if force.radius is None else {"radius": force.radius}
    if method.topology is not None:
        del found["average"]
    if isinstance(force.pull, LrPower):
        found |= vars(force.pull) | {"lr_reference": force.pull.reference}
    if outer is not None:
        found |= getattr(outer.optimizer, "keywords", {}) | {"outer": outer.optimizer}
    if parts is not None:
        found |= {"period": parts.number, "stream": True}
    if parts is not None and not method.pushes:
        found |= {"pull": parts.pull, "delay": parts.delay}
    return found
