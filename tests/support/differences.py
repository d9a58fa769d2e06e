"""The warning that identical workers differ, which fails any job that does not expect it."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

WARNING = "The workers are not identical"


@contextmanager
def catching_differences() -> Iterator[list[str]]:
    """Collect these warnings, which only rank 0 logs, and hide them from all enclosing blocks."""
    caught: list[str] = []

    def passes(record: logging.LogRecord) -> bool:
        if WARNING not in record.getMessage():
            return True
        caught.append(record.getMessage())
        return False

    log = logging.getLogger("consensus_opt")
    log.filters.insert(0, passes)
    try:
        yield caught
    finally:
        log.removeFilter(passes)


def without_differences(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function, and fail afterwards if it has given the warning."""
    with catching_differences() as caught:
        result = function(*arguments)
    assert not caught, caught
    return result
