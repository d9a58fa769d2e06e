"""Real ranks run the recommended recipe as simulated workers do."""

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt import ConsensusOptimizer, StackedTransport, Transport, streaming
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.transports.hierarchical import HierarchicalTransport
from tests.support.as_named import as_named
from tests.support.harness import run_ranks
from tests.support.problems import random_rows

TARGETS, KINDS = random_rows(4, 1003), ("fp16", "bf16", "int8", None)


@as_named()
def train(transport: Transport, compress: str | None) -> Tensor:
    """Buckets of 2,000 bytes hold 500 values, so that the last of a part holds one or two."""
    target = TARGETS[: transport.size] if transport.batch else TARGETS[transport.rank]
    x, transport.bucket_bytes = torch.zeros_like(target, requires_grad=True), 2000
    inner = torch.optim.SGD([x], 0.1, 0.9)
    optimizer = ConsensusOptimizer(inner, streaming(compress=compress), transport=transport)
    for _ in range(7):
        x.grad = x.detach() - target
        optimizer.step()
    optimizer.mean_of(0)
    return x.detach()


def as_ranks_and_as_machines(rank: int) -> dict[int, list[Tensor]]:
    inside, across = (
        TorchTransport(dist.new_subgroups_by_enumeration(each)[0])
        for each in ([[0, 1], [2, 3]], [[0, 2], [1, 3]])
    )
    ways = TorchTransport(), HierarchicalTransport(inside, across)
    return {way.size: [train(way, kind) for kind in KINDS] for way in ways}


def test_ranks_and_machines_follow_the_simulation() -> None:
    for rank, found in enumerate(run_ranks(4, as_ranks_and_as_machines)):
        for workers, results in found.items():
            for kind, x in zip(KINDS, results, strict=True):
                expected = train(StackedTransport(workers), kind)[rank * workers // 4]
                limit = {"int8": 0.05, None: 1e-5}.get(kind, 0.0)
                torch.testing.assert_close(x, expected, atol=limit, rtol=0)


def with_unequal_data(rank: int) -> tuple[int, Tensor]:
    x = torch.zeros(8, requires_grad=True)
    optimizer = ConsensusOptimizer(torch.optim.SGD([x], 1.0), streaming())
    x.grad = -torch.ones(8)
    optimizer.step()
    with optimizer.join():
        for _ in range(2 * rank):
            optimizer.step()
    with optimizer.averaged():
        return optimizer.clock, x.detach().clone()


def test_no_step_is_lost_where_data_ends_early() -> None:
    for clock, mean in run_ranks(4, with_unequal_data):
        assert clock == 7
        assert mean.tolist() == pytest.approx([4.0] * 8, abs=0.01)
