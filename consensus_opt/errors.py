"""Errors between ranks, and checks of arguments.

Checks take any numeric type and return a plain ``int`` or ``float``: ranks compare
configurations by their ``repr`` (contract C3), and NumPy writes its own numbers differently.
"""

import math
import numbers
from datetime import timedelta

TIMEOUT = 600.0
"""Seconds to wait for a peer if the job sets no timeout; torch's default for NCCL."""


class EndOfDataError(RuntimeError):
    """Another worker has run out of data, and all stop: see ``ConsensusOptimizer.join``."""


class _RanksError(RuntimeError):
    def __init__(self, message: str, ranks: tuple[int, ...] = ()) -> None:
        super().__init__(message)
        self.ranks = ranks


class RankMismatchError(RuntimeError):
    """Ranks have different parameters, methods or clocks, or are in different calls.

    Attributes:
        ranks: The workers that differ from the majority, as far as they are known.
    """

    def __init__(self, *args: object, ranks: tuple[int, ...] = ()) -> None:
        super().__init__(*args)
        self.ranks = ranks


class PeerError(_RanksError):
    """A peer died, or did not answer within the timeout.

    Attributes:
        ranks: The ranks that did not answer, as far as they are known. They count within the
            transport's group; the message has the ranks of the job.
    """


class NotFiniteError(_RanksError):
    """A worker's parameters hold NaN or infinity; no other worker has applied them.

    Attributes:
        ranks: The workers whose parameters are not finite.
    """


def integer(value: object, name: str, example: str = "", minimum: int = 1) -> int:
    """Return ``value`` as a plain int; raise ``ValueError`` if it is below ``minimum``."""
    message = (
        f"{name} is {value!r}; it must be an integer of at least {minimum}; "
        f"write {example or f'{minimum} or more'}"
    )
    if isinstance(value, bool) or not isinstance(value, numbers.Integral):
        raise TypeError(message)
    if value < minimum:
        raise ValueError(message)
    return int(value)


def integer_field(config: object, field: str, example: str, minimum: int = 1) -> None:
    """Check a field of a frozen dataclass with :func:`integer`, in its ``__post_init__``."""
    number = integer(getattr(config, field), field, example, minimum)
    object.__setattr__(config, field, number)


def switch_fields(config: object, *fields: str) -> None:
    """Make fields of a frozen dataclass plain bools; None is False, which is their default."""
    for field in fields:
        object.__setattr__(config, field, bool(getattr(config, field)))


def real(value: object, message: str) -> float:
    """Return ``value`` as a plain float; raise ``TypeError`` if it is no number, or a bool."""
    if isinstance(value, bool) or not isinstance(value, numbers.Real):
        raise TypeError(message)
    return float(value)


def positive(value: object, name: str, example: str) -> float:
    """Return ``value`` as a plain float; raise ``ValueError`` unless it is finite and above 0."""
    message = f"{name} is {value!r}; it must be a finite number above 0; write {example}"
    number = real(value, message)
    if not 0 < number < math.inf:
        raise ValueError(message)
    return number


def not_negative(value: object, name: str, example: str) -> float:
    """Return ``value`` as a plain float; raise ``ValueError`` unless it is at least 0, or inf."""
    message = f"{name} is {value!r}; it must be a number of at least 0; write {example}"
    number = real(value, message)
    if not number >= 0:
        raise ValueError(message)
    return number


def seconds(value: object) -> float:
    """Return a timeout, which may be a ``timedelta`` as in torch, as a plain float."""
    value = value.total_seconds() if isinstance(value, timedelta) else value
    return positive(value, "timeout", f"timeout={TIMEOUT}, in seconds")
