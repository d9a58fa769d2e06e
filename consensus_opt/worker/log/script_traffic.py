"""Bounds what the script's own collective calls have sent.

Workers have equal gradients if the script averages them, but also if they read the same batches.
Only averaging sends bytes, and it needs a collective call of the script in each step.
"""

import math
from typing import Any

import torch.distributed as dist

from consensus_opt.backends import launcher, process_groups


class ScriptTraffic:
    """Follows the script's calls from one step of an optimizer to the next.

    Attributes:
        counted: The bytes of all collective calls of the script so far. It is None unless the
            patches of ``consensus-opt run`` count them.
    """

    counted: int | None = None

    def __init__(self) -> None:
        self._bytes = self.counted or 0
        self._calls = _calls_so_far()

    @classmethod
    def count(cls, size: int) -> None:
        """Count what this rank sends in a call of the script."""
        cls.counted = (cls.counted or 0) + size

    def take_bound(self) -> float:
        """Return the most bytes that the script can have sent since the last call."""
        if self.counted is not None:
            sent = self.counted - self._bytes
            self._bytes = self.counted
            return sent
        before = self._calls
        self._calls = _calls_so_far()
        return 0.0 if self._calls is not None and self._calls == before else math.inf


def _calls_so_far() -> int | None:
    """Return the number of calls on the script's groups, or None if a library keeps no count."""
    if list(launcher.running_backends()) != ["torch.distributed"]:
        return None
    world: Any = dist.distributed_c10d._world
    groups: list[Any] = [g for g in list(world.pg_group_ranks) if isinstance(g, dist.ProcessGroup)]
    backends = (
        group._get_backend(device)
        for group in groups
        if not process_groups.is_own(group)
        for device in group._device_types
    )
    try:
        return sum(backend._get_sequence_number_for_group() for backend in backends)
    except RuntimeError:  # as in torch's backend for MPI
        return None
