"""The memory that a rank has left for the common model."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from pathlib import Path

import torch

from consensus_opt.backends import launcher

_CONTAINER = (
    ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory.stat", "anon"),
    ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "/sys/fs/cgroup/memory/memory.stat", "rss"),
)
"""For both versions of cgroups: the limit, the statistics, and their line for memory in use."""


def free_bytes(device: torch.device) -> float:
    """Return what a device has free at its peak so far; a node's ranks share the CPU's memory."""
    if device.type == "cuda":
        free, _ = torch.cuda.mem_get_info(device)
        cached = torch.cuda.memory_reserved(device) - torch.cuda.max_memory_allocated(device)
        return free + cached
    found = [math.inf]
    with suppress(OSError, ValueError):
        found.append(1024 * _entry("/proc/meminfo", "MemAvailable:"))
    for limit, statistics, name in _CONTAINER:
        with suppress(OSError, ValueError):  # without a limit, the file is missing or says "max"
            found.append(int(Path(limit).read_text()) - _entry(statistics, name))
    return min(found) / (launcher.local_size() or 1)


def _entry(file: str, name: str) -> int:
    found = re.search(rf"^{name}\s+(\d+)", Path(file).read_text(), re.MULTILINE)
    if found is None:
        raise ValueError(f"{file} has no line {name!r}")
    return int(found[1])
