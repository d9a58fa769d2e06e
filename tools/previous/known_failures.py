"""A plugin of pytest for ``make previous``, which expects the failures that are not breaks.

Each entry of the list is a test's name, in which ``*`` stands for any text, or a file that is not
run. The comment above an entry gives the reason.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

_LINES = Path(__file__).with_suffix(".txt").read_text().splitlines()
_ENTRIES = [line for line in _LINES if line and not line.startswith("#")]


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files that are listed as a whole."""
    file = collection_path.relative_to(config.rootpath).as_posix()
    return True if file in _ENTRIES else None  # False would overrule --ignore


def pytest_itemcollected(item: pytest.Item) -> None:
    """Expect a listed test to fail. If it passes, the run fails, so that no entry goes stale."""
    patterns = [re.escape(entry).replace(r"\*", ".*") for entry in _ENTRIES]
    if any(re.fullmatch(pattern, item.nodeid) for pattern in patterns):
        item.add_marker(pytest.mark.xfail(reason="listed in tools/previous", strict=True))
