"""Gets the package's lines and warnings to the user, whatever a script has set up for its own.

Trainers replace ``print``, disable other loggers and ignore all warnings, without a thought of this
package. Only a setting that names the package, or one of its messages, silences it. The exception
is ``logging.disable()``, which hides the routine lines, but no warning.

A line that cannot be written is dropped. ``logging`` and ``warnings`` alone would raise for a
closed stream, and leave the line in a buffer with which the process later fails to exit.
"""

import logging
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

_PACKAGE = "consensus_opt"
_UNWRITABLE = (OSError, ValueError, AttributeError)
"""What a full disk or a closed pipe, a closed stream or its encoding, and no stream raise."""


@contextmanager
def _dropping_failed_output() -> Iterator[None]:
    with suppress(*_UNWRITABLE):
        yield
    with suppress(*_UNWRITABLE):
        _empty_buffer(sys.stderr)


def _empty_buffer(stream: Any) -> None:
    """Flush a stream, or else discard its text: Python exits with status 120 if any is left."""
    try:
        stream.flush()
    except OSError:
        stream.buffer.raw.write = len  # this takes all bytes, and writes none
        try:
            stream.flush()
        finally:
            del stream.buffer.raw.write


class _Logger(logging.Logger):
    """Follows its own level, and writes to standard error what no handler of the script takes."""

    def isEnabledFor(self, level: int) -> bool:
        is_disabled = level < logging.WARNING and level <= self.manager.disable
        return level >= self.getEffectiveLevel() and not is_disabled

    def handle(self, record: logging.LogRecord) -> None:
        of_root = logging.root.handlers if self.propagate else []
        handlers = [each for each in self.handlers + of_root if record.levelno >= each.level]
        with _dropping_failed_output():
            if self.filter(record):
                takers = [each for each in handlers if each.handle(record)]
                if not (takers or self.handlers):  # a handler of this logger is meant to decide
                    write(record.getMessage())


LOG = logging.getLogger(_PACKAGE)  # the script may have created and configured it
LOG.__class__ = _Logger
LOG.setLevel(LOG.level or logging.INFO)


def write(line: str) -> None:
    """Write a line to standard error, in one piece and without ``print``."""
    with _dropping_failed_output():
        sys.stderr.write(f"{line}\n")


def warn(text: str, stacklevel: int = 1, category: type[Warning] = UserWarning) -> None:
    """Issue a warning, or log it if the script hides or logs all warnings."""
    if _belongs_in_log(text):
        _log_once(text)
        return
    with _dropping_failed_output():
        warnings.warn(text, category, stacklevel=stacklevel + 1)


def _belongs_in_log(text: str) -> bool:
    matching = [each for each in warnings.filters if _matches(each, text)]
    if any(map(_ignores_by_name, matching)):
        return False
    action = matching[0][0] if matching else "default"
    is_captured = getattr(warnings.showwarning, "__module__", None) == "logging"
    return action == "ignore" or (is_captured and action != "error")


def _matches(entry: Any, text: str) -> bool:
    _, message, category, module, _ = entry
    is_for_us = not _is_narrow(module) or _PACKAGE in getattr(module, "pattern", module)
    return issubclass(UserWarning, category) and is_for_us and (not message or message.match(text))


def _ignores_by_name(entry: Any) -> bool:
    action, message, _, module, _ = entry
    return action == "ignore" and (_is_narrow(message) or _is_narrow(module))


def _is_narrow(pattern: Any) -> bool:
    """Tell whether a filter's pattern leaves anything out; Python's own filters hold plain text."""
    return isinstance(pattern, str) or (pattern is not None and not pattern.match(""))


@cache
def _log_once(text: str) -> None:
    LOG.warning("consensus_opt: %s", text)
