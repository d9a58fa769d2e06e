"""Dictionaries that hold parameters weakly, and yet let torch move them.

``model.to()`` swaps the contents of a parameter that is a ``DTensor``, or of another subclass that
wraps tensors. torch refuses that while any weak reference to the parameter exists.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

_DICTIONARIES: WeakValueDictionary[int, Any] = WeakValueDictionary()
_NUMBERS = count()


def by_parameter() -> Any:
    """Return a new dictionary with weak keys, which :func:`released` knows."""
    dictionary = WeakIdKeyDictionary()
    _DICTIONARIES[next(_NUMBERS)] = dictionary
    return dictionary


@contextmanager
def released(parameters: Iterable[Tensor]) -> Iterator[None]:
    """Take these parameters out of all those dictionaries for the time of the block."""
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
