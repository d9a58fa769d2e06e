"""Checks arguments with pydantic, against the annotations of the recipe or class that takes them.

So a new argument or component needs no code here. The ranges of values are left to the
constructors, which check them for Python's callers too.
"""

import inspect
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache, partial
from operator import attrgetter
from types import NoneType
from typing import Any, get_args, get_type_hints

import pydantic
from quantiphy import Quantity
from torch import optim

from consensus_opt import topology as graphs
from consensus_opt.compression.parameters import KINDS
from consensus_opt.methods import (
    auto,
    averaging,
    control,
    low_rank,
    method,
    recipes,
    schedules,
    timing,
)
from consensus_opt.methods.description.refusal import Refusal, given_twice, guess
from consensus_opt.methods.description.syntax import Settings, flattened, snake_case, squeezed
from consensus_opt.methods.outer import OuterOptimizer

COMPONENTS = {
    name: each
    for module in (schedules, timing, averaging, control, method, auto, low_rank, graphs)
    for name, each in vars(module).items()
    if is_dataclass(each) and isinstance(each, type) and not inspect.isabstract(each)
    if name not in ("Weighted", "Distance", "Outcome", "MixingMatrix")  # a base class, and results
}
_CLASSES = {
    squeezed(name): each
    for name, each in (vars(optim) | COMPONENTS | {"mean": averaging.AllReduce}).items()
    if isinstance(each, type)
}
_FAMILIES: dict[Any, tuple[type, ...]] = {
    schedules.Schedule: (schedules.Constant, schedules.Linear, schedules.LrPower),
    control.Target: (control.GradientNorm,),
    OuterOptimizer: (optim.Optimizer,),
}
"""The base classes for the annotations that are no base class themselves."""
_WORDS = {squeezed(word): word for word in (*method.POLICIES, *KINDS, "link", "node")}
EXAMPLES = {
    "period": 4,
    "topology": "ring",
    "until": 1000,
    "coefficient": 0.0175,
    "lr_reference": 0.001,
    "share": 0.25,
    "link": 30,
    "lam": 0.5,
    "pull": 0.5,
}
"""The values that a refusal advises in place of a default."""
_UNITS = {
    "link": "; it is the time of an fp32 all-reduce between two nodes, in steps",
    "max_bytes": '; or a size such as "10MB"',
    "timeout": "; it is in seconds",
}


def checked(function: Any, given: Settings, **others: Any) -> dict[str, Any]:
    """Return the arguments with their types; ``others`` has the annotations of further keys."""
    name, parameters = function.__name__, dict(inspect.signature(function).parameters)
    parameters.pop("params", None)  # an optimizer gets its tensors later
    if parameters.pop("options", None):
        others = get_type_hints(recipes.Options) | others
    annotations = get_type_hints(function.__init__ if _is_optimizer(function) else function)
    hints = {key: annotations.get(key, Any) for key in parameters} | others
    positional = [key for key, each in parameters.items() if each.kind is not each.KEYWORD_ONLY]
    defaults = {key: each.default for key, each in parameters.items()}

    arguments = {}
    for typed, value in given.items():
        key = dict(enumerate(positional)).get(typed, typed)
        if key in arguments:
            raise given_twice(key, {typed: value})
        if key not in hints:
            fault = "needs a name for that" if isinstance(typed, int) else "has no such argument"
            reason = f"{name} {fault}{guess(key, hints)}; it takes {', '.join(hints) or 'none'}"
            raise Refusal(reason, {typed: value})
        try:
            arguments[key] = _argument(key, value, hints[key])
        except Refusal as inner:
            raise Refusal(": ".join([*map(str, inner.given), inner.reason]), {key: value}) from None
        except pydantic.ValidationError as error:
            allowed = "; or ".join(dict.fromkeys(each["msg"] for each in error.errors()))
            reason = allowed + _UNITS.get(key, "")
            raise Refusal(reason, {key: value}, _advice(key, defaults)) from None
    for key, default in defaults.items():
        is_missing = arguments.get(key) is None and not _takes(hints[key], NoneType)
        if is_missing and default is inspect.Parameter.empty:
            raise Refusal(f"{name} needs {key}, which has no default", {}, _advice(key, defaults))
    return arguments


def _advice(key: str, defaults: dict[str, Any]) -> dict[str, Any]:
    example = EXAMPLES.get(key, defaults.get(key))
    return {key: example} if isinstance(example, int | float | str) else {}


def _argument(key: str, value: Any, hint: Any) -> Any:
    """Return a value as its annotation asks for it, from the ways in which people type it."""
    if isinstance(value, Mapping) and key == "replace":
        return checked(method.Method, flattened(value, "type"))
    if isinstance(value, Mapping) and ":" in str(value.get("type")):
        return verbatim(value)
    if isinstance(value, bool) and not _takes(hint, bool, Any):
        value = str(value)  # a switch is no number
    if isinstance(value, str):
        nothing = ("none", "null") if _takes(hint, bool) else ("none", "null", "off", "false")
        if _takes(hint, NoneType) and snake_case(value) in nothing:
            return None
        value = _word(key, value)
    if key == "topology" and isinstance(value, list | tuple):
        value = {"type": "FromMatrix", "weights": value}
    if _takes(hint, schedules.Schedule):
        hint = float | hint
    if not _takes(hint, Any):
        value = _built(value, hint)
    return _validator(hint).validate_python(value)


def _word(key: str, word: str) -> Any:
    """Return what a word means for this argument."""
    if key == "topology":
        name = re.sub(r"_(?=[\d:])", "", snake_case(word))  # "Base-2", "torus: 4"
        return made(graphs.topology, {"spec": name})
    if key in ("average", "outer"):
        return {"type": word}
    if key == "max_bytes" and re.fullmatch(r"\d{1,12}(\.\d+)? ?([kKMG]i?)?B", word):
        return round(Quantity(word.replace("kiB", "KiB"), binary=True))
    is_choice = key in ("state", "compress", "max_bytes", "replica_size")
    return _WORDS.get(squeezed(word), word) if is_choice else word


def _built(value: Any, hint: Any) -> Any:
    """Make the components in a value, and read numbers such as ``"1/32"`` and ``"math.inf"``."""
    if isinstance(value, list | tuple):
        return tuple(_built(each, hint) for each in value)
    if isinstance(value, Mapping):
        return _component(value, hint)
    if isinstance(value, str) and not _takes(hint, str, bool):
        if re.fullmatch(r"[1-9]\d{0,2}\.000", value):
            raise Refusal("the point may separate thousands or decimals; leave it out")
        numerator, slash, denominator = value.removeprefix("math.").partition("/")
        with suppress(ValueError, ZeroDivisionError):
            return float(numerator) / float(denominator if slash else 1)
    return value


def _takes(hint: Any, *kinds: Any) -> bool:
    return any(kind in (hint, *get_args(hint)) for kind in kinds)


@lru_cache
def _validator(hint: Any) -> pydantic.TypeAdapter[Any]:
    """None is left to the constructor, for which it often stands for the default."""
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    return pydantic.TypeAdapter(hint | None, config=config)


def _component(given: Mapping[Any, Any], hint: Any) -> Any:
    if "object" in given:
        raise Refusal(f"only the script can make {given['object']}")
    arguments = flattened(given, "type")
    name = arguments.pop("type", None)
    if (kind := _CLASSES.get(squeezed(name))) is None:
        members = [hint] if hint in _FAMILIES else get_args(hint) or [hint]
        bases = {base for each in members for base in _FAMILIES.get(each, [each])}
        known = [each.__name__ for each in _CLASSES.values() if bases & {*each.__mro__}]
        allowed = f"one of {', '.join(dict.fromkeys(known))}" if known else "no object"
        raise Refusal(f"its type is not known{guess(name, known)}; it can be {allowed}")
    return made(kind, checked(kind, arguments))


def verbatim(value: Any) -> Any:
    """Return a class of the script, or one of its arguments, which are taken as they stand.

    No module is imported, and only the constructors of frozen dataclasses are called.
    """
    if isinstance(value, list):
        return tuple(map(verbatim, value))
    if not isinstance(value, Mapping):
        return value
    module, colon, path = str(value.get("type")).partition(":")
    if not colon:
        return _component(value, Any)
    try:
        kind = attrgetter(path)(sys.modules[module])
        arguments = dict(value["params"].items())
        is_allowed = _is_optimizer(kind) or kind.__dataclass_params__.frozen
    except AttributeError, ImportError, KeyError:
        is_allowed = False
    if not (is_allowed and isinstance(kind, type)):
        reason = f"{path} has to be a frozen dataclass of {module}, which has to be imported"
        raise Refusal(f'{reason}, with its arguments under "params"')
    return made(kind, {name: verbatim(each) for name, each in arguments.items()})


def made(function: Callable[..., Any], arguments: dict[str, Any]) -> Any:
    """Call a constructor, whose error becomes the reason of a refusal."""
    try:
        return partial(function, **arguments) if _is_optimizer(function) else function(**arguments)
    except Exception as error:  # torch, networkx and the script's classes raise what they like
        raise Refusal(str(error)) from None


def _is_optimizer(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, optim.Optimizer)
