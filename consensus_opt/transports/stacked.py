"""All workers in one process: the transport of simulations and of tests."""

import sys
from collections.abc import Sequence

import torch
from torch import Tensor

from consensus_opt.errors import integer
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.transport import (
    Done,
    Pending,
    Transport,
    all_reduce_bytes,
    arithmetic_dtype,
    terms,
)


class StackedTransport(Transport):
    """All ``n`` workers in one process, as the rows of ``(n, P)`` tensors.

    ``ConsensusOptimizer(SGD([X]), method, transport=StackedTransport(n))`` with ``X`` of shape
    ``(n, P)`` *is* n workers, for every elementwise inner optimizer. ``bytes_sent`` counts what
    all n workers would have sent together. ``n`` is an integer of at least 1.
    """

    rank = 0
    backend = "simulation"
    bucket_bytes = sys.maxsize  # nothing is sent

    def __init__(self, n: int) -> None:
        super().__init__()
        self.size = integer(n, "the number of workers", "StackedTransport(8)")
        self.batch = (self.size,)

    def start_mean(self, flat: Tensor, out: Tensor) -> Pending:
        mean = flat.sum(0, dtype=arithmetic_dtype(flat.dtype)).div_(self.size)
        out.copy_(mean.expand_as(flat))
        self.bytes_sent += all_reduce_bytes(flat[0], self.size) * self.size
        return Done()

    def start_exchange(self, flat: Tensor, mixing: MixingMatrix, out: Tensor) -> Pending:
        """Compute ``W @ flat``, with the terms that real ranks add, in their order."""
        wide = flat.to(arithmetic_dtype(flat.dtype))
        rows = [terms(mixing, m) for m in range(self.size)]
        mixed = wide * _column([row.own for row in rows], wide)
        for slot in range(max(len(row.peers) for row in rows)):
            here = [m for m, row in enumerate(rows) if slot < len(row.peers)]
            peers, factors = zip(*(rows[m].peers[slot] for m in here), strict=True)
            index = torch.tensor(here, device=flat.device)
            received = wide[torch.tensor(peers, device=flat.device)]
            mixed.index_add_(0, index, received.mul_(_column(factors, wide)))
        out.copy_(mixed.mul_(_column([row.scale for row in rows], wide)))
        self.bytes_sent += mixing.messages * flat.shape[-1] * flat.element_size()
        return Done()

    def broadcast(self, flat: Tensor, source: int = 0) -> None:
        flat.copy_(flat[source].clone().expand_as(flat))

    def gather(self, values: Tensor) -> Tensor:
        return values.detach().cpu()

    def __repr__(self) -> str:
        return f"StackedTransport({self.size})"


def _column(values: Sequence[float], like: Tensor) -> Tensor:
    return torch.tensor(values, dtype=like.dtype, device=like.device).unsqueeze(-1)
