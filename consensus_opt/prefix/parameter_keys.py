"""Dictionaries that hold parameters weakly, and yet let torch move them.

``model.to()`` swaps the contents of a parameter that is a ``DTensor``, or of another subclass that
wraps tensors. torch refuses that while any weak reference to the parameter exists.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

from torch import Tensor, nn
from torch.compiler import is_dynamo_compiling
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.patching import wrap

_DICTIONARIES: WeakValueDictionary[int, Any] = WeakValueDictionary()
_NUMBERS = count()


def install() -> None:
    """Patch ``to()`` and ``load_state_dict()``, in which torch may swap parameters."""
    wrap(nn.Module, "_apply", partial(_allow_swaps, False))  # it calls itself for submodules
    wrap(nn.Module, "load_state_dict", partial(_allow_swaps, True))


def _allow_swaps(
    with_submodules: bool,
    original: Callable[..., Any],
    module: nn.Module,
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    if is_dynamo_compiling():
        return original(module, *args, **kwargs)
    with _released(nn.Module.parameters(module, with_submodules)):
        return original(module, *args, **kwargs)


def by_parameter() -> Any:
    """Return a new dictionary with weak keys, whose parameters torch can still move."""
    dictionary = WeakIdKeyDictionary()
    _DICTIONARIES[next(_NUMBERS)] = dictionary
    return dictionary


@contextmanager
def _released(parameters: Iterable[Tensor]) -> Iterator[None]:
    """Take these parameters out of every ``by_parameter()`` dictionary while the block runs."""
    dictionaries = list(_DICTIONARIES.values())
    entries = [
        (dictionary, parameter, dictionary.pop(parameter))
        for parameter in parameters
        for dictionary in dictionaries
        if parameter in dictionary
    ]
    try:
        yield
    finally:
        for dictionary, parameter, value in entries:
            dictionary[parameter] = value
