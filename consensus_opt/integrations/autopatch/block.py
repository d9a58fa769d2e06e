"""Reads the ``"consensus"`` block of a DeepSpeed configuration.

The keys of the block are the arguments of the recipe that it names. Their names and types come from
the recipe's signature, so that the two cannot drift apart.
"""

from __future__ import annotations

import base64
import difflib
import importlib
import inspect
import json
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeGuard

from consensus_opt.methods import Method, recipes

BLOCK = "consensus"

OPTIONS = {
    "replica_size": "int | None",
    "total_steps": "int | None",
    "timeout": "float",
    "broadcast": "bool",
    "telemetry": "Path | None",
}
"""The keys beside the arguments of the recipe, with their types."""

SWITCHES = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(
    ("false", "no", "off", "0"), False
)
_EXPECTED = {
    "bool": "true or false",
    "tuple": "a list of numbers, such as [0.0, 0.5]",
    "int": "a whole number without unit or separator, such as 1000",
    "float": "a number without unit or comma, such as 0.5",
    "Path": 'the path of a file, such as "rounds.jsonl"',
}
_NUMBERS = {"int": r"\d+(\.0)?|[\d.]+e\+?\d+", "float": r"[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?"}


def _is_recipe(value: object) -> TypeGuard[Callable[..., Method]]:
    return inspect.isfunction(value) and inspect.signature(value).return_annotation == "Method"


RECIPES = {name: value for name, value in vars(recipes).items() if _is_recipe(value)}


def read_config(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration that these arguments of ``initialize`` give, as a dict.

    Raises:
        ValueError: If they give none or two, or the file cannot be read.
    """
    args, config = arguments.get("args"), arguments.get("config")
    config = arguments.get("config_params") if config is None else config
    in_args = getattr(args, "deepspeed_config", None) or getattr(args, "deepscale_config", None)
    if (config is None) == (in_args is None):
        raise ValueError(
            f"the configuration is {config!r} as config=, {in_args!r} in args.deepspeed_config; "
            "give it in one of the two, as a dict or as the path of a JSON file"
        )
    given = in_args if config is None else config
    if isinstance(given, Mapping):
        return dict(given)
    if os.path.isfile(given := str(given)):
        data = Path(given).read_bytes()
        if (encoding := json.detect_encoding(data)) != "utf-8":  # it has a byte-order mark
            given = base64.urlsafe_b64encode(data.decode(encoding).encode()).decode()
    return dict(importlib.import_module("deepspeed").load_ds_config(given))


def deepspeed_config(accelerator: Any) -> dict[str, Any]:
    """Return the DeepSpeed configuration in use; an empty one without DeepSpeed."""
    plugin = getattr(accelerator.state, "deepspeed_plugin", None)
    return {} if plugin is None else plugin.deepspeed_config


def is_given(arguments: Mapping[str, Any]) -> bool:
    """Return whether the configuration in these arguments of ``initialize`` has the block."""
    try:
        return read_config(arguments).get(BLOCK) is not None
    except ValueError:  # DeepSpeed reports it in its own words
        return False


def is_disabled(config: Mapping[str, Any]) -> bool:
    """Return whether the block says ``"enabled": false``, as DeepSpeed's own blocks can."""
    block = config.get(BLOCK)
    enabled = block.get("enabled") if isinstance(block, Mapping) else None
    return enabled != "auto" and _typed("enabled", enabled, "bool") is False


def similar_keys(config: Mapping[str, Any]) -> list[str]:
    """Return the keys of blocks that are named "consensus", or nearly so."""
    blocks = (str(key) for key, value in config.items() if isinstance(value, Mapping))
    return [key for key in blocks if difflib.get_close_matches(key.lower(), [BLOCK], cutoff=0.8)]


def consensus(config: Mapping[str, Any]) -> tuple[Method, dict[str, Any]]:
    """Return the method of the block, and the options for ConsensusOptimizer.

    A key with the value ``"auto"`` takes its default; ``"total_steps"`` takes the scheduler's.

    Raises:
        ValueError: If there is no block, a key is unknown or lacking, or a value is unclear.
    """
    block = config.get(BLOCK)
    if not isinstance(block, Mapping):
        raise ValueError(
            f"the {BLOCK!r} block of the DeepSpeed configuration is {block!r}, and has to be an "
            'object that names a method; write "consensus": {"method": "local_sgd", "period": 4}, '
            'or {"enabled": false} for deepspeed.initialize() without consensus'
        )
    recipe = _recipe(block.get("method"))
    values = _values(block, recipe)
    options = {key: values.pop(key) for key in OPTIONS if key in values}
    scheduled = at(config, "scheduler.params.total_num_steps")
    if _is_auto(block.get("total_steps")) and isinstance(scheduled, int):
        options["total_steps"] = scheduled
    method = recipe(**values)
    if method.state in ("quasi_global", "control_variates"):
        raise ValueError(
            f"'state' is {method.state!r}, for which momentum or gradients are changed around each "
            'step, and DeepSpeed keeps them in places of its own; write "state": "average" or '
            '"local"'
        )
    return method, options


def at(config: Any, path: str) -> Any:
    """Return the value at a dotted path, None where there is none."""
    for key in path.split("."):
        config = config.get(key) if isinstance(config, Mapping) else None
    return config


def _recipe(name: object) -> Callable[..., Method]:
    """Find a recipe by ``getattr``, which also knows the names of earlier releases."""
    if isinstance(name, Method):  # a configuration that is a dict can hold any method
        return lambda: name
    recipe = getattr(recipes, re.sub("[- ]", "_", str(name).strip().lower()), None)
    if not _is_recipe(recipe):
        raise ValueError(
            f"'method' in the {BLOCK!r} block is {name!r}; known are {', '.join(RECIPES)}; "
            'write for example "method": "dppf"'
        )
    return recipe


def _values(block: Mapping[str, Any], recipe: Callable[..., Method]) -> dict[str, Any]:
    """Check the keys of the block, and return the values that are not "auto"."""
    parameters = inspect.signature(recipe).parameters.values()
    own = [each for each in parameters if each.kind != each.VAR_KEYWORD]
    shared = recipes.Options.__annotations__ if len(own) < len(parameters) else {}
    types = {each.name: each.annotation for each in own} | shared | OPTIONS
    given = {key: block[key] for key in types if key in block and not _is_auto(block[key])}
    known = ["method", *types, "enabled"]
    needed = [each.name for each in own if each.default is each.empty]
    faults = [f"has the unknown key {key!r}" for key in block if key not in known]
    faults += [f"lacks {key!r}" for key in needed if key not in block]
    faults += [
        f'has "auto" for {key!r}, which has no default' for key in needed if key not in given
    ]
    if faults:
        raise ValueError(
            f"the {BLOCK!r} block of method {block['method']!r} {faults[0]}; it "
            f"takes {', '.join(known)}, and needs {', '.join(['method', *needed])}"
        )
    return {key: _typed(key, value, str(types[key])) for key, value in given.items()}


def _is_auto(value: object) -> bool:
    return isinstance(value, str) and value == "auto"


def _typed(key: str, value: Any, annotation: str) -> Any:
    """Return a value as the type of its key: templates put numbers and switches in quotes."""
    types = re.findall(r"\w+", annotation)
    kind = next((each for each in _EXPECTED if each in types), None)
    if isinstance(value, list | tuple) and kind in ("tuple", None):
        return tuple(_typed(key, each, "float") if kind else each for each in value)
    if not isinstance(value, str | int | float | list | Mapping):  # None, or a Python object
        return value
    text = str(value).strip().lower()
    if kind == "bool" and text in SWITCHES:
        return SWITCHES[text]
    if "None" in types and text in ("none", "null", "false", "off", ""):
        return None
    if kind is None or (kind == "Path" and isinstance(value, str | list) and text not in SWITCHES):
        return value
    if kind == "float" and not isinstance(value, bool) and isinstance(value, int | float):
        return value
    if kind in _NUMBERS and re.fullmatch(_NUMBERS[kind], text):
        number = float(text)
        return int(number) if kind == "int" and number.is_integer() else number
    raise ValueError(f"{key!r} in the {BLOCK!r} block is {value!r}; write {_EXPECTED[kind]}")
