"""Nodes as workers: ranks of a node share the messages, and stay equal.

The oracle is the same training with one rank for each node, as stacked workers.
"""

from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    StackedTransport,
    dppf,
    gossip_sgd,
    local_sgd,
    lsgd,
)
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.transports.hierarchical import HierarchicalTransport
from tests.support.harness import run_ranks
from tests.support.problems import flat, gradient, loss_of, mlp, same

STEPS = 4
LOSSES = [1.0, 5.0, 2.0, 2.0]  # the first rank's is the lowest, and not that of its node
METHODS: dict[str, Method] = {
    "local_sgd": local_sgd(2),
    "ring": gossip_sgd("ring", period=2),
    "dppf": dppf(alpha=0.2, lam=0.3, period=2),
    "leader": lsgd(2, pull=0.5),
    "momentum_too": gossip_sgd("ring", period=2, state="average"),
}


def groups(rank: int) -> tuple[Any, Any]:
    """Nodes of two ranks, and the ranks with the same number in both."""
    nodes = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])]
    others = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])]
    return nodes[rank // 2], others[rank % 2]


def train(rank: int) -> dict[str, Any]:
    node, others = groups(rank)
    found: dict[str, Any] = {}
    for name, method in METHODS.items():
        model = mlp(seed=rank // 2)
        inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        if name == "momentum_too":  # by hand
            network = DistributedDataParallel(model, process_group=node)
            way = HierarchicalTransport(TorchTransport(node, 20), TorchTransport(others, 20))
            optimizer = ConsensusOptimizer(inner, method, model=model, transport=way)
        else:
            network = DistributedDataParallel(model)
            waited: list[float] = []
            optimizer = ConsensusOptimizer(
                inner,
                method,
                model=network,
                replica_size=2,
                telemetry=lambda record, to=waited: to.append(record.wait_seconds),
                timeout=20,
            )
        for step in range(STEPS):
            optimizer.zero_grad()
            loss_of(network, rank, step).backward()
            optimizer.report_loss(LOSSES[rank])
            optimizer.step()
        own = flat(model)
        with optimizer.averaged():
            mean = flat(model)
        found[name] = own, mean, optimizer.bytes_sent, optimizer.consensus_distance()
        assert waited
        assert all(waited)
        assert optimizer.mean_of(float(rank)) == 1.5  # of all ranks, and not of a node's first
    return found


def whole(method: Method) -> tuple[Tensor, ConsensusOptimizer]:
    model = mlp()
    rows = nn.Parameter(flat(model).repeat(2, 1))
    optimizer = ConsensusOptimizer(
        torch.optim.SGD([rows], lr=0.1, momentum=0.9), method, transport=StackedTransport(2)
    )
    for step in range(STEPS):
        each = [gradient(model, rows[r // 2].detach(), r, step, "fp32") for r in range(4)]
        rows.grad = torch.stack([(each[0] + each[1]) / 2, (each[2] + each[3]) / 2])
        optimizer.report_loss(torch.tensor(LOSSES).view(2, 2).mean(1))
        optimizer.step()
    return rows.detach(), optimizer


def test_ranks_of_a_node_send_its_vector_once_and_stay_equal() -> None:
    found = run_ranks(4, train)
    for name, method in METHODS.items():
        rows, optimizer = whole(method)
        for rank, (own, mean, sent, distance) in enumerate(r[name] for r in found):
            torch.testing.assert_close(own, rows[rank // 2], rtol=1e-5, atol=1e-6)
            torch.testing.assert_close(mean, rows.mean(0), rtol=1e-5, atol=1e-6)
            assert same(own, found[rank - rank % 2][name][0])
            assert distance == pytest.approx(optimizer.consensus_distance(), rel=1e-3, abs=1e-6)
            node = sent + found[rank ^ 1][name][2]
            sketches = 513 * 8 * optimizer.rounds * (name == "dppf")  # each rank sends the whole
            assert node - sketches == optimizer.bytes_sent / 2


def ask_for_impossible_replicas(rank: int) -> list[str]:
    errors = []
    for network, size in ((mlp(), 3), (DistributedDataParallel(mlp()), 2), (mlp(), 0)):
        inner = torch.optim.SGD(network.parameters(), lr=0.1)
        with pytest.raises(ValueError, match="replica_size") as raised:
            ConsensusOptimizer(inner, local_sgd(2), model=network, replica_size=size).step()
        errors.append(str(raised.value))
    return errors


def test_a_replica_size_that_cannot_be_is_refused_with_what_to_write() -> None:
    for no_ddp, no_divisor, zero in run_ranks(3, ask_for_impossible_replicas):
        assert "no DistributedDataParallel holds the optimizer's parameters" in no_ddp
        assert "write model=DDP(model)" in no_ddp
        assert "the job has 3 ranks; it must divide that number" in no_divisor
        assert "replica_size is 0" in zero


def test_groups_that_are_no_grid_are_refused() -> None:
    assert all("must have the same one" in text for text in run_ranks(2, no_grid))


def no_grid(rank: int) -> str:
    with pytest.raises(ValueError, match="inside=TorchTransport") as raised:
        HierarchicalTransport(TorchTransport(timeout=20), TorchTransport(timeout=20))
    return str(raised.value)
