"""The memory that a rank has left for a method, and for the common model."""

from __future__ import annotations

import torch

from consensus_opt.backends import launcher
from consensus_opt.backends.main_memory import main_memory


def free_bytes(device: torch.device) -> float:
    """Return what a device has free at its peak so far; a node's ranks share the CPU's memory."""
    if device.type == "cuda":
        free, _ = torch.cuda.mem_get_info(device)
        cached = torch.cuda.memory_reserved(device) - torch.cuda.max_memory_allocated(device)
        return free + cached
    return main_memory().free / (launcher.local_size() or 1)
