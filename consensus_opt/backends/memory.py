"""The memory that a node has."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

_CGROUPS = (
    (Path("/sys/fs/cgroup/memory.max"), "anon"),
    (Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"), "rss"),
)
"""For both versions: the file with the limit, and the line of memory.stat for what is in use."""


class MainMemory(NamedTuple):
    """Bytes in all, and those that are still available."""

    total: int
    free: int


def main_memory() -> MainMemory:
    """Return what this node's ranks share, within a container's limit, which psutil ignores."""
    host = psutil.virtual_memory()
    total, free = host.total, host.available
    for file, in_use in _CGROUPS:
        with suppress(OSError, ValueError):  # without a limit, the file is missing or says "max"
            limit = int(file.read_text())
            total = min(total, limit)
            words = file.with_name("memory.stat").read_text().split()
            free = min(free, limit - int(words[words.index(in_use) + 1]))
    return MainMemory(total, free)
