"""Residuals that were saved for another cut of their gradients, on three nodes of two ranks."""

import warnings
from contextlib import nullcontext
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.backends import process_groups
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.transports import HierarchicalTransport, Transport
from tests.support.harness import run_ranks
from tests.support.quantized import cutting_as_in_0_5_0

BUCKETS = (
    [Gradient("strips", 8 * 448, 448), Gradient("vector", 70, 70)],
    [Gradient("flat shard", 35 * 192 + 70, 192), Gradient("bands", 70 * 100, 100)],
)


def resume(transport: Transport, saved: Any) -> Exchange:
    exchange = Exchange(4)
    exchange.load(saved)
    exchange.connect(transport)
    return exchange


def two_steps(exchange: Exchange) -> Tensor:
    random = torch.Generator().manual_seed(dist.get_rank())
    means = []
    for _ in range(2):
        flats = [torch.randn(sum(g.size for g in each), generator=random) for each in BUCKETS]
        for pending in list(map(exchange.start, flats, BUCKETS, strict=True)):
            pending.wait()
        means += flats
    return torch.cat(means)


def resume_in_every_way(rank: int) -> Tensor:
    warnings.filterwarnings("error", module="consensus_opt")
    levels = (TorchTransport(group, 30) for group in process_groups.of_replica(2, 30))
    transport = HierarchicalTransport(*levels)
    released = resume(transport, None)
    current = resume(transport, None)
    with cutting_as_in_0_5_0():
        first = two_steps(released)
    assert torch.equal(two_steps(current), first)
    own = released.save()
    of_rank_0 = [own]
    dist.broadcast_object_list(of_rank_0)

    for saved in own, of_rank_0[0]:
        with cutting_as_in_0_5_0():
            expected = two_steps(resume(transport, saved))
        assert not torch.equal(expected, first), "the residuals matter"
        assert torch.equal(two_steps(resume(transport, saved)), expected)

    with pytest.warns(UserWarning, match="on all ranks") if rank == 3 else nullcontext():
        alone = two_steps(resume(transport, own if rank == 3 else None))
    current.load(own)
    with pytest.warns(UserWarning, match="before the first backward pass"):
        late = two_steps(current)
    return torch.cat([alone, late])


def test_residuals_move_to_their_ranks_and_a_lone_or_late_load_leaves_all_identical() -> None:
    first, *others = run_ranks(6, resume_in_every_way)
    assert all(torch.equal(first, each) for each in others)
