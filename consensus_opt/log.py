"""The package's logger. Without any handler of the script, its lines go to standard error."""

import logging
from typing import Any

LOG = logging.getLogger("consensus_opt")  # the script may have created and configured it
LOG.setLevel(LOG.level or logging.INFO)
_STANDARD_ERROR: Any = logging.lastResort


def write(line: str) -> None:
    """Write a line to standard error, past the handlers of the script."""
    _STANDARD_ERROR.handle(logging.makeLogRecord({"msg": line}))


class _Default(logging.Handler):
    """Does for all levels what ``logging`` does only for warnings."""

    def emit(self, record: logging.LogRecord) -> None:
        if LOG.handlers == [self] and not logging.root.handlers:
            _STANDARD_ERROR.handle(record)


LOG.addHandler(_Default())
