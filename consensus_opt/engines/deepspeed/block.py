"""Finds and reads the ``"consensus"`` block of a DeepSpeed configuration.

The block is the entry with that key at the configuration's top level. It describes a method
(:mod:`consensus_opt.methods.description`), with the options of ConsensusOptimizer as further keys.
"""

import base64
import difflib
import importlib
import json
import os
import re
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Literal
from warnings import warn

from consensus_opt.errors import integer, seconds
from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import RECIPES, keys_of
from consensus_opt.methods.description.reading import read
from consensus_opt.methods.description.refusal import refusing
from consensus_opt.methods.description.syntax import Settings, is_auto, settings_of, snake_case
from consensus_opt.methods.description.writing import as_json
from consensus_opt.patching import patched
from consensus_opt.worker.log.sinks import unopened

BLOCK = "consensus"
OFF = ("false", "no", "off", "0", "f", "n")
"""The words that pydantic, and so DeepSpeed, reads as False."""
_SOURCE = f'the "{BLOCK}" block'
OPTIONS: dict[str, Any] = {
    "replica_size": int | Literal["node"] | None,
    "total_steps": int | None,
    "timeout": float | None,
    "broadcast": bool,
    "telemetry": Any | None,
}
"""The keys that a block may have beside the method's own arguments, with their types."""
_STRING_OR_NON_FINITE = re.compile(
    r'"(?:\\.|[^"\\\n])*"|(?<=[:,\[])\s*(NaN|-?Infinity)(?=\s*[,\]}])'
)
handler: Callable[[dict[str, Any], Callable[[], Any]], Any] | None = None
"""The function that handles calls of ``deepspeed.initialize`` under ``consensus-opt run``.

It gets the call's arguments by name, and a function that makes the unchanged call.
"""


def read_config(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration that these arguments of ``initialize`` give, as a dict.

    It takes what DeepSpeed takes: a dict, the path of an Hjson file, or its text in base64.

    Raises:
        ValueError: If they give none or two, or the file cannot be read.
    """
    args = arguments.get("args")
    config = arguments.get("config")
    config = arguments.get("config_params") if config is None else config
    in_args = getattr(args, "deepspeed_config", None) or getattr(args, "deepscale_config", None)
    if (config is None) == (in_args is None):
        raise ValueError(
            f"the configuration is {config!r} as config=, {in_args!r} in args.deepspeed_config; "
            "give it in one of the two, as a dict or as the path of a JSON file"
        )
    given = in_args if config is None else config
    return dict(given if isinstance(given, Mapping) else _parse(str(given)))


def only_config(arguments: Mapping[str, Any]) -> AbstractContextManager[None]:
    """Hide the configuration in ``args``, so that ``config=`` can give a changed one."""
    return patched(arguments.get("args"), deepspeed_config=None, deepscale_config=None)


def _parse(given: str) -> Any:
    hjson, utils = map(importlib.import_module, ("hjson", "deepspeed.runtime.config_utils"))
    pairs = getattr(utils, "dict_raise_error_on_duplicate_keys", dict)
    try:
        data = (
            Path(given).read_bytes() if os.path.exists(given) else base64.urlsafe_b64decode(given)
        )
        text = data.decode(json.detect_encoding(data))  # editors may add a byte-order mark
        return dict(hjson.loads(_quote_non_finite(text), object_pairs_hook=pairs))
    except (OSError, RecursionError, TypeError, ValueError) as error:
        reason = error if os.path.exists(given) else "there is no such file"
        raise ValueError(f"the configuration {given!r} cannot be read: {reason}") from error


def _quote_non_finite(text: str) -> str:
    """Put quotes around the ``NaN`` and ``Infinity`` that ``json.dump`` writes.

    Hjson would read such a word, and the rest of its line, as one string.
    """
    return _STRING_OR_NON_FINITE.sub(lambda match: f'"{match[1]}"' if match[1] else match[0], text)


def deepspeed_config(accelerator: Any) -> dict[str, Any]:
    """Return the DeepSpeed configuration in use; an empty one without DeepSpeed."""
    plugin = getattr(accelerator.state, "deepspeed_plugin", None)
    return {} if plugin is None else plugin.deepspeed_config


def is_disabled(config: Mapping[str, Any]) -> bool:
    """Return whether the block says ``"enabled": false``, as DeepSpeed's own blocks can."""
    block = config.get(BLOCK)
    keys = block if isinstance(block, Mapping) else {"enabled": block}
    switches = [value for key, value in keys.items() if snake_case(key) == "enabled"]
    return any(isinstance(value, str | int) and snake_case(value) in OFF for value in switches)


def settings(block: Any) -> Settings:
    """Return any spelling of the block as one flat object."""
    with refusing(_SOURCE, as_json):
        return settings_of(block)


def similar_keys(config: Any, path: str = "") -> list[str]:
    """Return the dotted path of every key that looks like a misplaced block, at any depth.

    Such a key resembles "consensus", or is a ``"method"`` whose value names one of our methods.
    """
    entries = enumerate(config) if isinstance(config, list) else ()
    found = []
    for key, value in config.items() if isinstance(config, Mapping) else entries:
        resembles = difflib.get_close_matches(str(key).lower(), [BLOCK], cutoff=0.8)
        if (resembles and value is not None) or (key == "method" and snake_case(value) in RECIPES):
            found.append(f"{path}{key}")
        else:
            found += similar_keys(value, f"{path}{key}.")
    return found


def at(config: Any, path: str) -> Any:
    """Return the value at a dotted path, None where there is none."""
    for key in path.split("."):
        config = config.get(key) if isinstance(config, Mapping) else None
    return config


def consensus(config: Mapping[str, Any], workers: int | None = None) -> tuple[Method, Settings]:
    """Return the method of the block, and the options for ConsensusOptimizer.

    A key with the value ``"auto"`` takes its default; ``"total_steps"`` takes the scheduler's.

    Raises:
        ValueError: If there is no block, a key is unknown or missing, a value is not allowed, or
            the method does not fit the number of ``workers``.
    """
    if config.get(BLOCK) is None:
        hint = "".join(f", but {path!r} looks like it" for path in similar_keys(config)[:1])
        raise ValueError(
            f"the DeepSpeed configuration has no {BLOCK!r} object at its top level{hint}; write "
            '"consensus": {"method": "local_sgd", "period": 4}, or {"enabled": false} for '
            "deepspeed.initialize() without consensus"
        )
    block = settings(config[BLOCK])
    if isinstance(block.get("timeout"), timedelta):
        block["timeout"] = seconds(block["timeout"])
    with refusing(_SOURCE, as_json):
        method, options = read(block, partial(_check, workers), **OPTIONS, enabled=bool)
    options.pop("enabled", None)
    scheduled = at(config, "scheduler.params.total_num_steps")
    if is_auto(block.get("total_steps")) and isinstance(scheduled, int):
        options["total_steps"] = scheduled
    for key in {*OPTIONS, *keys_of(RECIPES[method.name])} & config.keys() - block.keys():
        warn(f'"{key}" has no effect beside the "{BLOCK}" block; move it in', stacklevel=1)
    return method, options


def _check(workers: int | None, method: Method, options: Settings) -> None:
    """Raise for values of the right type that DeepSpeed or ConsensusOptimizer would refuse."""
    for key in ("replica_size", "total_steps", "timeout"):
        if (value := options.get(key)) not in (None, "node"):
            seconds(value) if key == "timeout" else integer(value, key)
    unopened(options.get("telemetry"))
    if method.state not in ("local", "average"):
        raise ValueError(
            'the optimizer state can be "local" or "average": DeepSpeed keeps momentum and '
            "gradients where other policies cannot change them"
        )
    if workers is not None:
        method.validate(workers)
