"""The memory that a node has, and that a rank has left for a method and for the common model."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import torch

from consensus_opt.backends import launcher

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


def free_bytes(device: torch.device) -> float:
    """Return what a device has free at its peak so far; a node's ranks share the CPU's memory."""
    if device.type == "cuda":
        free, _ = torch.cuda.mem_get_info(device)
        cached = torch.cuda.memory_reserved(device) - torch.cuda.max_memory_allocated(device)
        return free + cached
    return main_memory().free / (launcher.local_size() or 1)
