"""A node as one worker: all its NICs are used, and each byte crosses the network once.

Inside a node the ranks average gradients in every step, and so stay identical. Between nodes each
of the g ranks exchanges one g-th of the vector with the ranks of the same local rank, and an
all-gather inside the node completes it.
"""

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
        across: Over the ranks with the same local rank on all nodes.

    Raises:
        ValueError: If the two do not form a grid.
    """

    def __init__(self, inside: Transport, across: Transport) -> None:
        self.inside, self.across = inside, across
        super().__init__()
        self.takes_threads = inside.takes_threads and across.takes_threads
        self.starts_in_thread = inside.starts_in_thread and across.starts_in_thread
        self.waits_on_device = inside.waits_on_device and across.waits_on_device
        self.rank, self.size = across.rank, across.size
        for one, other, name in ((inside, across, "inside"), (across, inside, "across")):
            rows = gather_numbers(one, [other.rank, other.size])
            positions = {tuple(row) for row in rows.tolist()}
            if len(positions) > 1:
                raise ValueError(
                    f"the ranks of {name}= have the positions {sorted(positions)} (rank, size) in "
                    "the other transport, and must have the same one; write inside=TorchTransport("
                    "group of this node's ranks), across=TorchTransport(group of the ranks with "
                    "this local rank on all nodes)"
                )

    def traffic(self) -> tuple[int, float]:
        """Count what this rank sends to other nodes, and all waiting."""
        sent, waited = self.across.traffic()
        return self.bytes_sent + sent, self.inside.traffic()[1] + waited

    def start_mean(self, flat: Tensor, out: Tensor) -> Pending:
        pending = self.across.start_mean(self._shard(flat), self._shard(out))
        return Then(pending, partial(self.put_together, out))

    def start_exchange(self, flat: Tensor, mixing: MixingMatrix, out: Tensor) -> Pending:
        pending = self.across.start_exchange(self._shard(flat), mixing, self._shard(out))
        return Then(pending, partial(self.put_together, out))

    def broadcast(self, flat: Tensor, source: int = 0) -> None:
        """Send the values of node ``source``'s first rank to all; each rank sends one shard."""
        self.wait_for_round()
        self.inside.broadcast(flat)  # at the start the ranks of a node may differ
        self.across.broadcast(self._shard(flat), source)
        self.put_together(flat)

    def gather(self, values: Tensor) -> Tensor:
        """All-gather values of all nodes: those of the first rank in each."""
        self.wait_for_round()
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
        return self.across, self._shard(values), self._shard(out)

    def put_together(self, out: Tensor) -> None:
        self.inside.all_gather(out)

    def _shard(self, flat: Tensor) -> Tensor:
        return flat.tensor_split(self.inside.size)[self.inside.rank]

    def __repr__(self) -> str:
        return f"HierarchicalTransport(inside={self.inside!r}, across={self.across!r})"
