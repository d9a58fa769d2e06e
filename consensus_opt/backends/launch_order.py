"""Tells a job at its start if it needs ``NCCL_LAUNCH_ORDER_IMPLICIT`` and lacks it.

A GPU that uses one NCCL communicator inside its worker and another between workers can deadlock
without it. Under Horovod and MPI, rounds do not use NCCL beside a node's collectives.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterable
from functools import cache

from torch import Tensor

from consensus_opt.transports import Transport
from consensus_opt.transports.raise_on_all_ranks import gather_numbers


def is_ordered() -> bool:
    """Tell whether this process has asked NCCL to start the calls of all communicators in order."""
    return os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT") == "1"


def warn_of_unordered_nccl(
    transport: Transport, shards: Transport, parameters: Iterable[Tensor]
) -> None:
    """Warn on the first rank if any lacks the variable; collective in a job that needs it."""
    levels = [level for level in (shards, *transport.levels()) if level.size > 1]
    if sum(level.waits_on_device for level in levels) < 2:
        return
    lacking = float(not is_ordered() and any(p.is_cuda for p in parameters))
    for level in levels:
        lacking = float(gather_numbers(level, [lacking]).sum())
    if lacking and not any(level.rank for level in levels):
        _warn_once(int(lacking))


@cache
def _warn_once(ranks: int) -> None:
    warnings.warn(
        f"NCCL_LAUNCH_ORDER_IMPLICIT is not 1 on {ranks} of the job's ranks, and each GPU uses "
        "NCCL both inside its worker and between workers, so NCCL may hang; write 'export "
        "NCCL_LAUNCH_ORDER_IMPLICIT=1' before the launcher on every node, or give mpirun '-x "
        "NCCL_LAUNCH_ORDER_IMPLICIT=1'. It needs NCCL 2.26, which comes with torch 2.7",
        stacklevel=2,
    )
