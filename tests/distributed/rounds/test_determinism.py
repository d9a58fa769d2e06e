"""What every rank computes for itself is the same on all of them, and as in stacked workers."""

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, Method, gossip_sgd
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.topology import BaseGraph, FromGraph, Torus
from tests.support.harness import run_ranks
from tests.support.problems import random_rows, same, stacked

ACCELERATED: Method = gossip_sgd("ring", 1, 3, accelerated=True)


def matrices() -> tuple[list[bytes], str]:
    """Bits that could depend on the hashing of strings, which differs between processes."""
    star = FromGraph([(4, 0), (1, 4), (2, 4), (3, 4)])
    every = [BaseGraph(2), Torus(), star]
    return [t.mixing(5, phase).weights.tobytes() for t in every for phase in range(5)], str(every)


def mixed(transport: TorchTransport) -> Tensor:
    parameter = nn.Parameter(random_rows(4, 1000)[transport.rank])
    inner = torch.optim.SGD([parameter], lr=0.0)
    ConsensusOptimizer(inner, ACCELERATED, transport=transport, broadcast=False).step()
    return parameter.detach()


def compute(rank: int) -> dict[str, Any]:
    transport = TorchTransport(timeout=30, bucket_bytes=1024)
    return {"matrices": matrices(), "mixed": mixed(transport)}


@pytest.fixture(scope="module")
def ranks() -> list[dict[str, Any]]:
    return run_ranks(4, compute)


def test_other_processes_build_the_same_matrices(ranks: list[dict[str, Any]]) -> None:
    assert all(found["matrices"] == matrices() for found in ranks)


def test_accelerated_gossip_gives_the_bits_of_stacked_workers(ranks: list[dict[str, Any]]) -> None:
    parameter, optimizer = stacked(random_rows(4, 1000), ACCELERATED)
    optimizer.step()
    assert same(torch.stack([found["mixed"] for found in ranks]), parameter.detach())
