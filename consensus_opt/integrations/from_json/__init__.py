"""Methods from JSON: DeepSpeed's ``"consensus"`` block, a configuration file or a command line.

``"method"`` names a recipe, and the other keys are its arguments. Their names and types come from
the recipe's signature, so that the two cannot drift apart. Recipes, methods and topologies give
advice in Python; :func:`_in_json` rewrites each of their errors for the author of a JSON file.
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, TypeGuard, TypeVar

from consensus_opt._log import warn
from consensus_opt.integrations.from_json.values import (
    EXPECTED,
    guess,
    kind_of,
    name_of,
    snake_case,
    text_of,
    tidied,
    typed,
)
from consensus_opt.methods import Method, recipes

__all__ = ["RECIPES", "method_from_json"]

BLOCK = "consensus"
Recipe = Callable[..., Method]
Settings = dict[str, Any]
Result = TypeVar("Result")

_EXAMPLES = json.loads("""{
    "period": 4, "until": 1000, "coefficient": 0.0175, "lr_reference": 0.001, "topology": "ring",
    "average": "mean", "target": 0.5, "accelerated": false, "alpha": 0.1, "lam": 0.5,
    "outer": "auto", "state": "local", "overlap": false, "compress": "fp16", "replace": {},
    "replica_size": "node", "total_steps": 10000, "timeout": 600, "broadcast": true,
    "telemetry": "rounds.jsonl", "link": 30
}""")
"""The values that errors advise; for other keys they advise the recipe's default."""


def _is_recipe(value: object) -> TypeGuard[Recipe]:
    if not inspect.isfunction(value) or value.__name__.startswith("_"):
        return False
    return bool(inspect.signature(value).return_annotation == "Method")


RECIPES = {name: value for name, value in vars(recipes).items() if _is_recipe(value)}


def method_from_json(settings: Mapping[str, Any]) -> Method:
    """Return the method that these settings describe, in the form of DeepSpeed's block.

    ::

        method_from_json({"method": "dppf", "lam": {"type": "Constant", "value": 0.5}})

    Raises:
        ValueError: If a key is unknown or missing, or a value is not allowed; advises JSON.

    Note:
        ``Class(key=value)`` is written ``{"type": "Class", "key": value}``, and ``math.inf`` is
        ``"inf"``. ``"replace"`` holds fields of the :class:`Method`, as for
        ``dataclasses.replace``. Names may have capitals, and a key that begins with ``_``, ``#`` or
        ``//`` is a comment.
    """
    return read(tidied(settings), {}, make)


def make(recipe: Recipe, values: Settings) -> Method:
    """Call a recipe with typed values."""
    method = recipe(**{key: value for key, value in values.items() if key != "replace"})
    return dataclasses.replace(method, **fields) if (fields := values.get("replace")) else method


def read(
    block: Mapping[str, Any],
    options: Mapping[str, str],
    build: Callable[[Recipe, Settings], Result],
) -> Result:
    """Return what ``build`` makes of the recipe and the typed values; "auto" leaves a key out.

    Args:
        block: The settings.
        options: Further keys that the block may have, with their annotations.
        build: Checks the values too. It is called again with other values, to find advice.
    """
    recipe = _recipe(block)
    types = _types(recipe) | dict(options)
    _check_keys(block, recipe, ["method", *types])

    def attempt(given: Settings) -> Result:
        return build(recipe, {k: typed(v, types[k]) for k, v in given.items() if not is_auto(v)})

    given = {key: block[key] for key in types if key in block}
    try:
        result = attempt(given)
    except (TypeError, ValueError) as error:
        examples = {"delay": 0} | _defaults(recipe) | _EXAMPLES
        raise _in_json(error, given, types, examples, partial(_error_of, attempt)) from None
    _warn_of_empty_strings(BLOCK, given)
    return result


def _warn_of_empty_strings(key: str, value: object) -> None:
    """Warn at any depth: a template leaves an empty string where its variable is not set."""
    if isinstance(value, Mapping):
        for inner_key, each in value.items():
            _warn_of_empty_strings(inner_key, each)
    elif isinstance(value, str) and not value.strip():
        warn(
            f"the {BLOCK} block has {spell(key, value)}, which is empty and counts as null; "
            f"write a value, or {spell(key, None)} if that is what you mean",
            stacklevel=1,
        )


def spell(key: str, value: object) -> str:
    """Return a setting as it is written in the block."""
    return f'"{key}": {json.dumps(value, default=repr)}'


def is_auto(value: object) -> bool:
    """Tell whether a value asks for its key's default."""
    return isinstance(value, str) and text_of(value) == "auto"


def keys_of(block: Mapping[str, Any]) -> list[str]:
    """Return the keys that the method of a block takes."""
    return list(_types(_recipe(block)))


def _types(recipe: Recipe) -> dict[str, str]:
    """Return the annotation of each key of this recipe."""
    parameters = inspect.signature(recipe).parameters.values()
    own = {each.name: each.annotation for each in parameters if each.kind != each.VAR_KEYWORD}
    own |= recipes.Options.__annotations__ if len(own) < len(parameters) else {}
    return {key: str(annotation) for key, annotation in own.items()} | {"replace": "Fields"}


def _recipe(block: Mapping[str, Any]) -> Recipe:
    """Find a recipe by ``getattr``, which also knows the names of earlier releases."""
    if isinstance(name := block.get("method"), Method):  # a dict can hold any method
        return lambda: name
    bare = str(name).removesuffix("()")  # Accelerate raises on an "auto" that it cannot fill in
    recipe = getattr(recipes, name_of(bare), None) or getattr(recipes, snake_case(bare), None)
    if not _is_recipe(recipe):
        raise ValueError(
            f"the {BLOCK!r} block has {spell('method', name)}{guess(name, RECIPES)}; "
            f'known are {", ".join(RECIPES)}; write for example "method": "dppf"'
        )
    return recipe


def _defaults(recipe: Recipe) -> Settings:
    return {key: each.default for key, each in inspect.signature(recipe).parameters.items()}


def _check_keys(block: Mapping[str, Any], recipe: Recipe, known: list[str]) -> None:
    defaults = _defaults(recipe)
    needed = [key for key in known if defaults.get(key) is inspect.Parameter.empty]
    missing = [key for key in needed if is_auto(block.get(key, "auto"))]
    faults = [f"has the unknown key {k!r}{guess(k, known)}" for k in block if k not in known]
    faults += [f"lacks {k!r}, which has no default: add {spell(k, _EXAMPLES[k])}" for k in missing]
    if faults:
        raise ValueError(
            f"the {BLOCK!r} block of method {block['method']!r} {faults[0]}; it takes "
            f"{', '.join(known)}, all directly in the block"
        )


def _in_json(
    error: Exception,
    given: Settings,
    types: Mapping[str, str],
    examples: Settings,
    error_of: Callable[[Settings], str],
) -> Exception:
    """Return the error with the keys that cause it, and with advice in JSON.

    Each key in turn is set to its example. The keys at fault are those for which the error then
    goes away or, if the block has several faults, changes. So the advice has been tried.
    """
    tried = {key: _try(given, key, examples.get(key, "auto"), error_of) for key in given}
    cures = [key for key, (_, after) in tried.items() if not after]
    if not (keys := cures or [key for key, (_, after) in tried.items() if after != str(error)]):
        return error  # of a Method that was made in Python
    is_object = isinstance(given[keys[0]], Mapping)
    expected = None if is_object else EXPECTED.get(kind_of(types[keys[0]]))
    reason = f"it must be {expected}" if expected and isinstance(error, TypeError) else str(error)
    wrong = " and ".join(spell(key, given[key])[:100] for key in keys)
    advice = " or ".join(spell(key, tried[key][0]) for key in keys)
    return ValueError(f"the {BLOCK} block has {wrong}: {_without_python(reason)}; write {advice}")


def _try(
    given: Settings, key: str, example: Any, error_of: Callable[[Settings], str]
) -> tuple[Any, str]:
    """Return the value to advise and its error; "auto" where a default depends on other keys."""
    example = json.loads(json.dumps(example))  # a recipe may know its default by identity
    error = error_of(given | {key: example})
    return ("auto", "") if error and not error_of(given | {key: "auto"}) else (example, error)


def _error_of(attempt: Callable[[Settings], object], given: Settings) -> str:
    try:
        attempt(given)
    except (TypeError, ValueError) as error:
        return str(error)
    return ""


def _without_python(message: str) -> str:
    """Cut the advice off a message, and turn ``Every(period=4)`` into ``"period": 4``."""
    message = re.split(r"[;,] (?:or )?(?:write|use|let|pass|set) ", message)[0]
    while call := re.search(r"(\w+)\(([^()]*)\)", message):
        message = message.replace(call[0], call[2] or call[1])
    message = re.sub(r"(?<!\w)'([^']*)'", r'"\1"', re.sub(r"(\w+)=(?=\S)", r'"\1": ', message))
    return message.replace("True", "true").replace("False", "false").replace("None", "null")
