"""``check``: a launched job lists its nodes, finds misconfigurations and measures the link."""

import socket
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import torch

from consensus_opt.backends import launch_order
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.stores import machine
from consensus_opt.cli import tcp
from consensus_opt.cli.link import Link, measure
from consensus_opt.transports.raise_on_all_ranks import gather_json, gather_numbers
from consensus_opt.verify.job import software
from consensus_opt.verify.meeting import Rendezvous, find_launch

_MEASURING = 120.0
"""Seconds that the measurements may take on top of the timeout, which holds for each message."""


class Rank(NamedTuple):
    """What a rank reports about itself. ``gpu`` is the UUID of its GPU, or empty without one."""

    rank: int
    host: str
    node: str
    gpu: str
    versions: str
    nccl_fault: str
    settings: tcp.Settings


class Findings(NamedTuple):
    """The ranks of each node, and the link if there are several nodes."""

    backend: str
    nodes: list[list[Rank]]
    link: Link | None

    def describe(self) -> str:
        """Return a line for each node, for the link and for each fault; then what to set."""
        lines = [f"All {sum(map(len, self.nodes))} ranks met, over {self.backend}."]
        for ranks in self.nodes:
            gpus = len({each.gpu for each in ranks} - {""})
            numbers = [each.rank for each in ranks]
            lines += [f"  {ranks[0].host}: ranks {numbers}, GPUs: {gpus}, {ranks[0].versions}"]
        advice = ""
        if self.link is not None:
            lines += [self.link.describe()]
            settings = [each.settings for ranks in self.nodes for each in ranks]
            advice = tcp.advice(self.link, settings, over_nccl=self.backend == "nccl")
        lines += [f"Warning: {fault}" for fault in self._faults()]
        return "\n\n".join(filter(None, ["\n".join(lines), advice]))

    def has_equal_blocks(self) -> bool:
        """Tell whether the nodes have equally many consecutive ranks."""
        ranks = [each.rank for node in self.nodes for each in node]
        return len({*map(len, self.nodes)}) == 1 and ranks == sorted(ranks)

    def _faults(self) -> Iterator[str]:
        ranks = [each for node in self.nodes for each in node]
        if len({each.versions for each in ranks}) > 1:
            yield "the versions differ; install the same versions on all nodes."
        if not self.has_equal_blocks():
            yield (
                "replica_size needs equally many ranks on each node, with consecutive numbers "
                "(mpirun --map-by slot, srun --distribution=block)."
            )
        gpus = [each.gpu for each in ranks if each.gpu]
        if len({*gpus}) < len(gpus):
            yield "ranks share a GPU; start one rank for each GPU."
        if self.backend == "nccl" and 1 < len(self.nodes) < len(ranks):
            for fault in launch_order.describe(Counter(each.nccl_fault for each in ranks)):
                yield f"if you use replica_size: {fault}."


def examine(engine: str, timeout: float, pause: float) -> Findings | None:
    """Connect the ranks and measure the link; return the findings on rank 0. Collective.

    ``pause`` is the seconds for which the link is silent between two rounds.
    """
    if (here := find_launch()) is None:
        raise ValueError(
            "check needs several ranks, and this process is alone; start it with the launcher and "
            "options of your training: torchrun ... -m consensus_opt check, deepspeed ... --module "
            "consensus_opt check, or mpirun, srun or horovodrun ... python -m consensus_opt check"
        )
    rendezvous = Rendezvous(here, engine, timeout)
    transport = rendezvous.connect()
    with rendezvous.stage("exchange tensors", rendezvous.advice):
        nodes = _nodes(transport)
        gpus = {each.gpu for ranks in nodes for each in ranks} - {""}
        device = "cuda" if len(gpus) == here.size else "cpu"  # NCCL refuses a shared GPU
        transport.mean(torch.ones(here.size, device=device))  # NCCL connects in its first call
    numbers = [[each.rank for each in ranks] for ranks in nodes]
    with rendezvous.stage("measure the link", rendezvous.advice, _MEASURING):
        link = measure(transport, numbers, device, pause) if len(nodes) > 1 else None
        gather_numbers(transport, [0])  # a barrier
        rendezvous.close()
    return Findings(transport.backend, nodes, link) if here.rank == 0 else None


def _nodes(transport: BackendTransport) -> list[list[Rank]]:
    gpu = torch.cuda.get_device_properties("cuda").uuid if torch.cuda.is_available() else ""
    found = launch_order.installed_versions() if gpu else launch_order.Versions()
    host = socket.gethostname()
    fault = launch_order.fault_of(launch_order.is_ordered(), found)
    own = Rank(transport.rank, host, machine(), str(gpu), software(), fault, tcp.settings())
    nodes: dict[str, list[Rank]] = {}
    for each in map(Rank._make, gather_json(transport, own)):
        nodes.setdefault(each.node, []).append(each)
    return [*nodes.values()]
