"""``replica_size`` under Horovod and MPI: the transport of a worker that has several ranks."""

from typing import Any, NoReturn

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.gradients.coordinator import Coordinator
from consensus_opt.backends.node import NodeTransport, inside_workers
from consensus_opt.backends.replica_size import ReplicaSize, divide
from consensus_opt.transports import HierarchicalTransport, Transport


def group_into_workers(world: Transport, replica_size: ReplicaSize, local_rank: int) -> Transport:
    """Split Horovod's or MPI's transport over all ranks into workers; collective."""
    if replica_size is None or world.size == 1:
        return world
    assert isinstance(world, BackendTransport)
    workers = divide(world, replica_size, local_rank)
    if len(workers) == world.size:
        return world
    across = world.split([*zip(*workers, strict=True)])
    inside, gradients, requests = inside_workers(world, workers, 3)
    across.beside_nccl = isinstance(inside, NodeTransport)
    transport = ReplicaTransport(inside, across, gradients, requests)
    transport.world = world
    return transport


class ReplicaTransport(HierarchicalTransport):
    """A hierarchical transport with the means to average gradients inside a worker, without DDP.

    Attributes:
        gradients: Carries the gradients, because a background round may be using ``inside``.
        requests: Connects the same ranks, which negotiate on it which gradients to average.
        coordinator: Runs that negotiation, in which each optimizer takes one of the ``keys``.
        world: The transport over all ranks of the job, if this transport was split from it.
    """

    world: BackendTransport | None = None

    def __init__(
        self, inside: Transport, across: Transport, gradients: Transport, requests: BackendTransport
    ) -> None:
        super().__init__(inside, across)
        self.gradients = gradients
        self.requests = requests
        self.coordinator, self.keys = Coordinator.connect(requests)

    def attach(self, optimizer: Any) -> None:
        self.across.attach(optimizer)

    def give_up(self, reason: str) -> NoReturn:
        self.gradients.abandon()
        self.coordinator.abandon()
        super().give_up(reason)

    def abandon(self) -> None:
        self.gradients.abandon()
        self.coordinator.abandon()
        super().abandon()
