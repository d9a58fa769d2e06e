"""The *mark*: a random ID that all files of one save carry, so that a load never mixes saves.

It is an attribute of the saved dict, as torch's versions of modules are. So the keys stay those
that other programs expect, and a program that saves the loaded entries again does not pass it on.
"""

import secrets
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Transport

NO_MARK = 0
"""Stands for the files of releases up to 0.6.0, and for those of other programs."""
_ATTRIBUTE = "_consensus_save"


def new_mark() -> int:
    """Return a new mark that fits into a float64, without touching the script's random state."""
    return 1 + secrets.randbits(52)


def of_all_ranks(transport: Transport, number: int) -> set[int]:
    """Return the distinct numbers of all ranks; collective."""
    numbers: list[float] = [number]
    for level in transport.levels():
        numbers = gather_numbers(level, numbers).flatten().tolist()
    return set(map(int, numbers))


def marked(state: Mapping[str, Any], mark: int) -> dict[str, Any]:
    """Return a shallow copy of a state dict that carries a mark."""
    result = OrderedDict(state)
    vars(result).update(getattr(state, "__dict__", {}))
    setattr(result, _ATTRIBUTE, mark)
    return result


def mark_of(state: object) -> int:
    """Return the mark of an object that was read from a file, or ``NO_MARK``."""
    return int(getattr(state, _ATTRIBUTE, NO_MARK))
