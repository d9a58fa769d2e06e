"""torch.distributed among the ranks of one node, in a job of Horovod or MPI.

Horovod negotiates every operation with all nodes, and MPI's collectives pass through host memory.
These groups meet on the loopback interface, and exist beside torch's default group, or without one.
"""

import os
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.backends import process_groups
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.failure_detection import NCCL_ADVICE, brief
from consensus_opt.backends.gloo import GlooTransport
from consensus_opt.backends.stores import LOOPBACK, machine, share_store, try_gloo
from consensus_opt.transports.pipeline import is_in_background
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, gather_texts

_DIST: Any = dist
_BUCKET_BYTES = 25 << 20
"""As in DistributedDataParallel."""
_TRIAL_SECONDS = 60.0


def inside_workers(
    world: BackendTransport, workers: Sequence[Sequence[int]], count: int
) -> list[BackendTransport]:
    """Return several independent transports over the ranks of this worker; collective.

    If a worker spans machines, they use the job's own backend, which knows the way between these.

    Raises:
        RuntimeError: On all ranks of the job, if those of a node cannot connect.
    """
    machines = gather_texts(world, machine())
    if any(len({machines[r] for r in each}) > 1 for each in workers):
        return [world.split(workers) for _ in range(count)]
    ranks = next(each for each in workers if world.rank in each)
    rank = ranks.index(world.rank)
    job_ranks = [world.job_ranks[each] for each in ranks]
    seconds = min(world.timeout / 2, _TRIAL_SECONDS)  # the other ranks wait for the outcome
    meeting = share_store(world, ranks, LOOPBACK, seconds)
    store = meeting.store
    if problem := meeting.problem or try_gloo(world, ranks, store, None, seconds):
        raise RuntimeError(
            f"the ranks of a node cannot connect: {problem}. The ranks of a node meet on arbitrary "
            "TCP ports of 127.0.0.1: look at 'ip address show lo', at the firewall, and at "
            "'ulimit -n'"
        )
    store.set_timeout(timedelta(seconds=world.timeout))
    stores = (_DIST.PrefixStore(str(number), store) for number in range(count))
    return [NodeTransport(each, rank, job_ranks, world.timeout, _BUCKET_BYTES) for each in stores]


class NodeTransport(GlooTransport):
    """Collectives over gloo, and over NCCL for tensors on a GPU; creating one is collective.

    NCCL connects at the first such tensor. A background round stages its tensors in host memory
    instead: NCCL deadlocks if two threads call it in an order that differs between ranks.
    """

    _gpu: torch.device | None = None

    def _needs_host(self, tensor: Tensor) -> bool:
        if not tensor.is_cuda or is_in_background() or not dist.is_nccl_available():
            return not tensor.is_cpu
        if self._gpu is None:
            self._connect_nccl(tensor.device)
        return not (self.waits_on_device and tensor.device == self._gpu)

    def _connect_nccl(self, device: torch.device) -> None:
        """Add NCCL to the group and try it, unless ranks share a GPU, which it refuses."""
        self._gpu = device
        gpus = gather_texts(self, str(torch.cuda.get_device_properties(device).uuid))
        if len(set(gpus)) < self.size:
            return
        try:
            process_groups.add_nccl(self._group, self._place, self.timeout, device)
            dist.all_reduce(torch.zeros(1, device=device), group=self._group)
        except (RuntimeError, ValueError) as error:
            self.give_up(
                f"NCCL failed on rank {self.job_ranks[self.rank]}: {brief(error)}. So the ranks "
                f"{self.job_ranks} of its node cannot connect. {NCCL_ADVICE}"
            )
        gather_numbers(self, [0])  # raises with the reason of a rank that has given up
        self.waits_on_device = True
        self._finalizer.detach()  # closing may block on other ranks

    def close_at_exit(self) -> None:
        """Let the others fail at once, also beside NCCL: an MPI process stays until all end."""
        if self.waits_on_device and self._group is not None and os.getpid() == self._pid:
            process_groups.disconnect(self._group)
        super().close_at_exit()
