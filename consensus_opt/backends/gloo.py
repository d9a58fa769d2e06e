"""A gloo group of our own, which exists beside torch's default group, or without one."""

from __future__ import annotations

from datetime import timedelta
from itertools import count
from typing import Any

import torch
from torch import Tensor
from torch.distributed import distributed_c10d

from consensus_opt.backends import process_groups
from consensus_opt.backends.base import BackendTransport, HostStaging
from consensus_opt.backends.torch_distributed import TorchTransport, Works
from consensus_opt.transports import Pending
from consensus_opt.transports.transport import Then

_NO_TIMEOUT = timedelta(days=20)
"""A timeout that no job reaches, and whose milliseconds still fit into 32 bits."""


class GlooTransport(TorchTransport):
    """Stages tensors of a GPU in host memory; creating one is collective.

    Args:
        store: Hosted by the first rank, and used for nothing else.
        rank: This rank's place in ``job_ranks``.
        job_ranks: The ranks in the whole job.
        timeout: Seconds to wait for a peer.
        host: The address on which this rank listens; None if all ranks are on this node.
        bucket_bytes: Size of a message.
    """

    backend = "gloo"
    takes_threads = True

    def __init__(
        self,
        store: Any,
        rank: int,
        job_ranks: list[int],
        timeout: float,
        host: str | None,
        bucket_bytes: int,
    ) -> None:
        BackendTransport.__init__(self, timeout, bucket_bytes)
        self.rank = rank
        self.size = len(job_ranks)
        self.job_ranks = job_ranks
        self._place = store, rank, self.size
        self._host = host
        self._duplicates = count()
        self._adopt(process_groups.detached(self._place, timeout, host), store, keeper=0)

    def duplicate(self) -> GlooTransport:
        store = distributed_c10d.PrefixStore(f"duplicate {next(self._duplicates)}", self._place[0])
        twin = GlooTransport(
            store, self.rank, self.job_ranks, self.timeout, self._host, self.bucket_bytes
        )
        twin.peer_error = self.peer_error
        return twin

    def start_sum(self, flat: Tensor) -> Pending:
        host = HostStaging([flat], [flat], self._needs_host)
        return Then(super().start_sum(host[flat]), host.copy_back)

    def start_patient_gather(self, values: Tensor, out: Tensor) -> Pending:
        """Lift the timeout, which gloo counts from the start; a dead rank is still noticed."""
        options = distributed_c10d.AllToAllOptions()
        options.timeout = _NO_TIMEOUT
        copies = values.expand_as(out).contiguous()
        with self.naming():
            return Works(self, [(self._group.alltoall_base(out, copies, [], [], options), None)])

    def all_gather(self, flat: Tensor) -> None:
        host = HostStaging([flat], [flat], self._needs_host)
        super().all_gather(host[flat])
        host.copy_back()

    def broadcast(self, flat: Tensor, source: int = 0) -> None:
        self.wait_for_round()
        host = HostStaging([flat], [flat], self._needs_host)
        with self.naming():
            works = Works(
                self, [(self._group.broadcast(host[flat].view(torch.uint8), source), None)]
            )
        works.wait()
        host.copy_back()

    def _needs_host(self, tensor: Tensor) -> bool:
        return not tensor.is_cpu
