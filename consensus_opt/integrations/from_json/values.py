"""Turns a JSON value into the Python value that an annotation asks for.

One rule covers what JSON has no literal for: ``Class(key=value)`` is written
``{"type": "Class", "key": value}``. The keys and their types come from the class's signature.
"""

from __future__ import annotations

import difflib
import inspect
import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from consensus_opt import topology as graphs
from consensus_opt.methods import Method, averaging, control, schedules, timing
from consensus_opt.methods._auto import Auto, Decision
from consensus_opt.methods.consensus_distance import Sketch
from consensus_opt.methods.force import Force
from consensus_opt.methods.method import POLICIES
from consensus_opt.methods.outer import Outer
from consensus_opt.methods.parts import Parts
from consensus_opt.methods.steering import Steering
from consensus_opt.rounds.monitoring.telemetry import JsonLines, Sink, TensorBoard
from consensus_opt.transports.compressors import KINDS


def _classes(module: object, is_wanted: Callable[[Any], object]) -> list[type]:
    return [each for each in vars(module).values() if isinstance(each, type) and is_wanted(each)]


_AVERAGES = {
    "mean": averaging.AllReduce(),
    "leader": averaging.Leader(),
    "flat_mean": averaging.FlatMean(),
    "moving_centre": averaging.MovingCentre(),
}
_TOPOLOGIES = _classes(graphs, lambda each: graphs.Topology in each.__mro__[1:])
TYPES: dict[str, list[type]] = {
    "Schedule": _classes(schedules, lambda each: hasattr(each, "__dataclass_fields__")),
    "Timing": _classes(timing, lambda each: timing.Timing in each.__mro__[1:]),
    "Average": [*map(type, _AVERAGES.values()), averaging.Gossip],
    "Target": [control.GradientNorm],
    "Control": [control.Fixed, control.KeepBelow, Steering],
    "Topology": _TOPOLOGIES,
    "AnyTopology": _TOPOLOGIES,
    "OuterOptimizer": _classes(torch.optim, lambda each: torch.optim.Optimizer in each.__mro__[1:]),
    "Sink": [JsonLines, TensorBoard],
    **{each.__name__: [each] for each in (Auto, Decision, Force, Outer, Parts, Sketch)},
}
"""For each name in an annotation, the classes that ``"type"`` may name."""

SWITCHES = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(
    ("false", "no", "off", "0"), False
)
_GRAPH = (
    "the name of a graph, a square mixing matrix with one row for each worker, or "
    '{"type": "FromGraph", "edges": [[0, 1], ...]}'
)
EXPECTED = {
    "Fields": "an object with fields of the method",
    "Iterable": "a list of pairs of ranks",
    "ArrayLike": "a list of rows of numbers",
    "bool": "true or false",
    "tuple": "a list of two numbers",
    "int": "a whole number without unit or separator",
    "float": "a number without unit or comma",
    "Path": "the path of a file",
    "Average": f"one of {json.dumps(list(_AVERAGES))}",
    "AnyTopology": _GRAPH,
    "Topology": _GRAPH,
}
"""What an annotation asks for, by the first of these names that it has."""
_NUMBERS = {
    "int": r"\d+(\.0)?|[\d.]+e\+?\d+",
    "float": r"[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?|inf(inity)?",
}
_SYNONYMS = {"lambda": "lam", "push": "lam", "alpha": "pull", "graph": "topology"} | dict.fromkeys(
    ("tau", "h", "interval", "local_steps", "sync_every"), "period"
)
"""What papers and other libraries call our keys."""
_COMMENT = re.compile(r"(_|#|//|\$|comment).*|notes?|description")
"""JSON has no comments, so people write them as keys."""
_WORDS = {name.replace("_", ""): name for name in (*POLICIES, *KINDS)}
"""The values of "state" and "compress", without separators."""


@dataclass(frozen=True)
class _Unopened:
    """A sink whose path may depend on the rank, which is not known while JSON is read."""

    kind: Callable[[str], Sink]
    path: str


def open_sinks(telemetry: Any, rank: int) -> list[Sink]:
    """Return this rank's sinks: each rank writes a path with ``{rank}``, and rank 0 any other."""
    sinks = []
    for each in telemetry if isinstance(telemetry, list | tuple) else [telemetry]:
        sink = _Unopened(JsonLines, str(each)) if isinstance(each, str | Path) else each
        if not isinstance(sink, _Unopened):
            sinks += [] if sink is None else [sink]
        elif rank == 0 or "{rank}" in sink.path:
            sinks.append(sink.kind(sink.path.replace("{rank}", str(rank))))
    return sinks


def text_of(value: object) -> str:
    """Return a value as text in lower case."""
    return str(value).strip().lower()


def name_of(value: object) -> str:
    """Return a value as a Python name: ``Local-SGD`` is ``local_sgd``."""
    return re.sub("[- ]", "_", text_of(value))


def snake_case(value: object) -> str:
    """Return :func:`name_of`, with words that capitals begin: ``LocalSGD`` is ``local_sgd``."""
    return name_of(re.sub(r"(?<=[a-z])(?=[A-Z])", "_", str(value)))


def tidied(value: Any) -> Any:
    """Return a JSON value without comments, and with its keys in snake case, at every level.

    Raises:
        ValueError: If an object has one key in two spellings.
    """
    if isinstance(value, list):
        return [tidied(each) for each in value]
    if not isinstance(value, Mapping):
        return value
    keys: dict[str, Any] = {}
    for key in (key for key in value if not _COMMENT.fullmatch(text_of(key))):
        if (other := keys.setdefault(snake_case(key), key)) != key:
            raise ValueError(f'"{other}" and "{key}" are the same key; leave one of them out')
    return {name: tidied(value[key]) for name, key in keys.items()}


def guess(given: object, known: Iterable[str]) -> str:
    """Return " (did you mean ...?)" if one of the known names is close."""
    name, by_name = name_of(given), {name_of(each): each for each in known}
    found = difflib.get_close_matches(_SYNONYMS.get(name, name), by_name, n=1, cutoff=0.7)
    return f' (did you mean "{by_name[found[0]]}"?)' if found else ""


def kind_of(annotation: str) -> str:
    """Return the key of ``EXPECTED`` for an annotation; "" if there is none."""
    words = re.findall(r"\w+", annotation.replace("Schedule", "float"))
    return next((each for each in EXPECTED if each in words), "")


def typed(value: Any, annotation: str) -> Any:
    """Return a value as the type of its key: templates put numbers and switches in quotes.

    Raises:
        ValueError: If it cannot be of that type.
    """
    if not isinstance(value, str | int | float | list | tuple | Mapping):  # None, or an object
        return value
    kind, text = kind_of(annotation), text_of(value)
    classes = [each for word in re.findall(r"\w+", annotation) for each in TYPES.get(word, ())]
    if kind == "bool" and text in SWITCHES:
        return SWITCHES[text]
    if "None" in annotation and text in ("none", "null", "false", "off", ""):
        return None
    if isinstance(value, Mapping) and kind == "Fields":
        return _arguments(Method, value)
    if classes and (isinstance(value, Mapping) or not kind):
        return _instance(value, classes)
    if isinstance(value, list | tuple):
        return _typed_list(value, kind, annotation)
    return _scalar(value, kind, annotation)


def _scalar(value: Any, kind: str, annotation: str) -> Any:
    text = text_of(value)
    if kind == "Average" and snake_case(value) in _AVERAGES:
        return _AVERAGES[snake_case(value)]
    if kind in ("Topology", "AnyTopology") and isinstance(value, str) and text not in SWITCHES:
        name = re.sub(r"_(?=[\d:])", "", snake_case(value))  # "Base-2", "torus: 4"
        return graphs.topology(name) if kind == "Topology" else name
    if not kind:
        return _WORDS.get(name_of(value).replace("_", ""), value)
    if text in ("node", "link") and text in annotation:
        return text
    is_text = kind == "Path" and isinstance(value, str) and text not in SWITCHES
    is_number = kind == "float" and isinstance(value, int | float) and not isinstance(value, bool)
    if is_text or is_number:
        return value
    if kind in _NUMBERS and re.fullmatch(_NUMBERS[kind], text):
        number = float(text)
        return int(number) if kind == "int" and number.is_integer() else number
    word = ', or "link"' if "link" in annotation else ""
    raise ValueError(f"it must be {EXPECTED[kind]}{word}")


def _typed_list(values: Any, kind: str, annotation: str) -> Any:
    if not kind:
        return values
    if "Sink" in annotation:
        return [typed(each, "Path" if isinstance(each, list) else "Path | Sink") for each in values]
    if kind == "tuple" and len(values) == 2:
        return tuple(typed(each, "float") for each in values)
    lengths = {len(row) if isinstance(row, list | tuple) else 0 for row in values}
    if kind == "Iterable" and lengths <= {2}:
        return [tuple(typed(rank, "int") for rank in edge) for edge in values]
    if kind in ("AnyTopology", "Topology", "ArrayLike") and lengths == {len(values)}:
        weights = [[typed(weight, "float") for weight in row] for row in values]
        return weights if kind == "ArrayLike" else graphs.FromMatrix(weights)
    raise ValueError(f"it must be {EXPECTED[kind]}")


def _instance(value: Any, classes: list[Any]) -> Any:
    """Return what ``{"type": ...}`` describes; as in DeepSpeed, arguments may be in "params"."""
    given = dict(value) if isinstance(value, Mapping) else {}
    name, known = given.pop("type", None), {each.__name__: each for each in classes}
    wanted = name_of(name).replace("_", "")
    kind = next((known[each] for each in known if each.lower() == wanted), None)
    if kind is None:
        hint = guess(name, known)
        raise ValueError(f'an object needs a "type"{hint}, one of {json.dumps(list(known))}')
    params = given.pop("params") if isinstance(given.get("params"), Mapping) else {}
    arguments = _arguments(kind, {**params, **given})
    if issubclass(kind, torch.optim.Optimizer):
        return partial(kind, **arguments)
    if kind in TYPES["Sink"]:
        return _Unopened(kind, str(*arguments.values()))
    return kind(**arguments)


def _arguments(kind: type, given: Mapping[str, Any]) -> dict[str, Any]:
    """Check the keys against the signature of a class, and return their typed values."""
    parameters = {k: p for k, p in inspect.signature(kind).parameters.items() if k != "params"}
    needed = [key for key, each in parameters.items() if each.default is each.empty]
    faults = [f'has no key "{k}"{guess(k, parameters)}' for k in given if k not in parameters]
    faults += [f'needs "{key}"' for key in needed if given.get(key) is None]
    if faults:
        raise ValueError(f"{kind.__name__} {faults[0]}; its keys are {json.dumps([*parameters])}")
    return {key: _argument(kind, parameters[key], value) for key, value in given.items()}


def _argument(kind: type, parameter: inspect.Parameter, value: Any) -> Any:
    # torch writes these two in the older way of the module typing.
    annotation = str(parameter.annotation).replace("Optional", "None").replace("Tuple", "tuple")
    try:
        return typed("null" if value is None else value, annotation)
    except ValueError as error:
        raise ValueError(f'"{parameter.name}" of {kind.__name__}: {error}') from None
