"""Workers that are whole nodes: all network cards carry load, and each byte crosses once.

Inside a node something else keeps the ranks equal in every step: DistributedDataParallel, Horovod
with the node's process set, or DeepSpeed at stage 0. Between nodes each of its g ranks exchanges
one g-th of the vector with its counterparts, and inside the node these parts are put together.
"""

from __future__ import annotations

from functools import partial
from typing import NoReturn

from torch import Tensor

from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Pending, Then, Transport


class HierarchicalTransport(Transport):
    """Workers are groups of ranks that hold the same parameters; a collective call.

    ::

        inside, across = TorchTransport(node_group), TorchTransport(counterparts_group)
        model = DistributedDataParallel(model, process_group=node_group)
        ConsensusOptimizer(optimizer, dppf(), transport=HierarchicalTransport(inside, across))

    Args:
        inside: Over the ranks of this node.
        across: Over the ranks with the same number in all nodes.

    Raises:
        ValueError: If the two do not cross each other in a grid.
    """

    def __init__(self, inside: Transport, across: Transport) -> None:
        self.inside, self.across = inside, across
        super().__init__()
        self.takes_threads = inside.takes_threads and across.takes_threads
        self.waits_on_device = inside.waits_on_device and across.waits_on_device
        self.rank, self.size = across.rank, across.size
        for one, other, name in ((inside, across, "inside"), (across, inside, "across")):
            rows = gather_numbers(one, [other.rank, other.size])
            places = {tuple(row) for row in rows.tolist()}
            if len(places) > 1:
                raise ValueError(
                    f"the ranks of {name}= have the places {sorted(places)} (rank, size) in the "
                    "other transport, and must have one and the same; write inside=TorchTransport("
                    "group of this node's ranks), across=TorchTransport(group of the ranks with "
                    "this local rank on all nodes)"
                )

    def traffic(self) -> tuple[int, float]:
        """Count what this rank sends to other nodes, and all waiting."""
        sent, waited = self.across.traffic()
        return self.bytes_sent + sent, self.inside.traffic()[1] + waited

    def start_mean(self, flat: Tensor, out: Tensor) -> Pending:
        pending = self.across.start_mean(self._part(flat), self._part(out))
        return Then(pending, partial(self.put_together, out))

    def start_exchange(self, flat: Tensor, mixing: MixingMatrix, out: Tensor) -> Pending:
        pending = self.across.start_exchange(self._part(flat), mixing, self._part(out))
        return Then(pending, partial(self.put_together, out))

    def broadcast(self, flat: Tensor, source: int = 0) -> None:
        """Send node ``source``'s bits to all, each rank one part of them."""
        self.across.broadcast(self._part(flat), source)
        self.put_together(flat)

    def gather(self, values: Tensor) -> Tensor:
        """Collect values of all nodes: those of the first rank in each."""
        rows = self.across.gather(values)
        first: Tensor = self.inside.gather(rows.flatten())[0]
        return first.view_as(rows)

    def levels(self) -> list[Transport]:
        return [self.inside, self.across]

    def of_worker(self, values: Tensor) -> Tensor:
        return self.inside.gather(values).mean(0)

    def give_up(self, reason: str) -> NoReturn:
        self.inside.abandon()
        self.across.give_up(reason)

    def abandon(self) -> None:
        self.inside.abandon()
        self.across.abandon()

    def share(self, values: Tensor, out: Tensor) -> tuple[Transport, Tensor, Tensor]:
        return self.across, self._part(values), self._part(out)

    def put_together(self, out: Tensor) -> None:
        for source, part in enumerate(out.tensor_split(self.inside.size)):
            if part.numel():
                self.inside.broadcast(part, source)

    def _part(self, flat: Tensor) -> Tensor:
        return flat.tensor_split(self.inside.size)[self.inside.rank]

    def __repr__(self) -> str:
        return f"HierarchicalTransport(inside={self.inside!r}, across={self.across!r})"
