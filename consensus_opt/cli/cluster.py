"""The cluster that ``plan`` is told of, or that ``check`` has measured."""

from dataclasses import dataclass

from consensus_opt.autotune.ladder import Link

BASELINES = {
    "torch": "DDP",
    "deepspeed": "DeepSpeed's all-reduce",
    "horovod": "Horovod's all-reduce",
    "mpi": "MPI's all-reduce",
}
_HOROVOD_CYCLE, _HOROVOD_CROSSINGS = 0.001, 3
"""An operation waits for a cycle: its seconds, and its latencies for each node (a ring)."""


@dataclass(frozen=True)
class Cluster:
    """Nodes with ``gpus`` ranks each; a node's bandwidth in bytes/s, its latency in seconds.

    Under every engine a node is one worker. What happens inside it is part of a step on one node.

    Attributes:
        through_horovod: Whether Horovod's own transport carries the rounds, in place of gloo.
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
        """The seconds of a message between hosts, beside its bytes: it takes a round trip."""
        return self.cycle * self.through_horovod + 2 * self.latency

    @property
    def round_trips(self) -> float:
        """The least seconds of a round. Horovod and MPI send its header and its phases in turn."""
        phases = 1 if self.nodes == 2 else 2
        is_in_turn = self.through_horovod or self.engine == "mpi"
        return self.host_message * (1 + phases if is_in_turn else 1)

    @property
    def link(self) -> Link:
        """The link of our messages."""
        return Link(self.bandwidth, self.round_trips)

    def all_reduce(self, size: float) -> float:
        """Return the seconds of a ring all-reduce of ``size`` bytes."""
        return 2 * (self.nodes - 1) * (self.latency + size / self.nodes / self.bandwidth)
