"""The cluster that ``plan`` is told of, or that ``check`` has measured."""

from dataclasses import dataclass

from consensus_opt.transports.link import Link

BASELINES = {
    "torch": "DDP",
    "deepspeed": "DeepSpeed's all-reduce",
    "horovod": "Horovod's all-reduce",
    "mpi": "MPI's all-reduce",
}
_HOROVOD_CYCLE, _HOROVOD_CROSSINGS = 0.001, 3
"""An operation of Horovod waits for a cycle.

The cycle takes this many seconds, plus this many latencies for each node, because its messages pass
around a ring.
"""


@dataclass(frozen=True)
class Cluster:
    """A number of nodes with ``gpus`` ranks each.

    ``bandwidth`` is that of a node's link in bytes/s, and ``latency`` is in seconds, one way.

    Under every engine a node is one worker. What happens inside it is part of a step on one node.

    Attributes:
        through_horovod: Whether Horovod's own transport carries our messages, in place of gloo.
    """

    nodes: int
    gpus: int
    bandwidth: float
    latency: float
    engine: str = "torch"
    through_horovod: bool = False

    @property
    def cycle(self) -> float:
        """The seconds in which Horovod's ranks agree on an operation; 0 under other engines."""
        crossings = _HOROVOD_CROSSINGS * self.nodes
        return (_HOROVOD_CYCLE + crossings * self.latency) * (self.engine == "horovod")

    @property
    def host_message(self) -> float:
        """The seconds that a message between hosts takes on top of its bytes: a round trip."""
        return self.cycle * self.through_horovod + 2 * self.latency

    @property
    def link(self) -> Link:
        """The link of our messages. Between more than two nodes, a bucket crosses it twice."""
        return Link(self.bandwidth, self.host_message * (1 if self.nodes == 2 else 2))

    def all_reduce(self, size: float) -> float:
        """Return the seconds of a ring all-reduce of ``size`` bytes."""
        return 2 * (self.nodes - 1) * (self.latency + size / self.nodes / self.bandwidth)
