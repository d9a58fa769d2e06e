"""Low-rank messages and long round trips on real ranks."""

import warnings
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from benchmarks.common import launchers
from consensus_opt import ConsensusOptimizer, local_sgd
from consensus_opt.integrations import fsdp
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.transports import HierarchicalTransport
from tests.support.harness import run_ranks
from tests.support.low_rank import Run, assert_one_reference, low_rank
from tests.support.thoroughness import long

METHODS = low_rank(share=0.25), low_rank(max_bytes=1500), low_rank(share=0.125, round_trip=3)


def as_workers(rank: int) -> None:
    warnings.filterwarnings("error", ".*references")
    workers = dist.get_world_size()
    alone = Run(local_sgd(99), workers).train(24).distance()
    for method in METHODS:
        make = partial(Run, method, (ConsensusOptimizer, rank))
        whole = make().train(12)
        saved = whole.saved()
        with whole.optimizer.averaged():
            pass
        distance = whole.train(12).distance()
        resumed = make().load(saved).train(12)
        assert_one_reference(resumed.optimizer)
        assert torch.equal(resumed.values(), whole.values())
        simulated = Run(method, workers).train(24).distance()
        assert distance == pytest.approx(simulated, rel=0.5)
        assert distance < 0.8 * alone

        uneven = make()
        with uneven.optimizer.join():
            uneven.train(4 + 4 * rank)
        assert uneven.optimizer.clock == 4 * workers


@pytest.mark.parametrize("ranks", [pytest.param(2, marks=long), 3])
def test_ranks_keep_one_reference_resume_and_join(ranks: int) -> None:
    run_ranks(ranks, as_workers)


def perturb(run: Run, size: float, *_: Any) -> None:
    run.x[0].data.add_(run.x[0].grad.roll(1), alpha=size)


def as_nodes(rank: int) -> None:
    """A node's ranks take slightly different steps, and so make different factors."""
    warnings.filterwarnings("error", ".*references")
    ranks = torch.arange(dist.get_world_size()).view(-1, 2)
    groups = (dist.new_subgroups_by_enumeration(each.tolist())[0] for each in (ranks, ranks.T))
    transport = HierarchicalTransport(*map(TorchTransport, groups))
    wrap = partial(ConsensusOptimizer, transport=transport)
    for method in METHODS[::2]:
        run = Run(method, (wrap, rank // 2), dtype=torch.bfloat16)
        run.optimizer.inner.register_step_post_hook(partial(perturb, run, 1e-3 * (rank % 2)))
        assert_one_reference(run.train(12).optimizer)
    if transport.size == 2:  # then a rank computes only the factors in its shard of the message
        alone = partial(ConsensusOptimizer, transport=transport.across)
        shapes = [(side, 128) for side in range(64, 256, 32)]
        values = []
        for each in wrap, alone:
            run = Run(METHODS[0], (each, rank // 2), shapes).train(6)
            assert_one_reference(run.optimizer)  # it also ends the round, as both use one group
            values.append(run.values())
        assert torch.equal(*values)


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_node_is_one_worker(nodes: int) -> None:
    run_ranks(2 * nodes, as_nodes)


def as_sharded_replicas(rank: int) -> None:
    """Each of two replicas has two shards. Gradients are noise, so only rounds keep them close."""
    warnings.filterwarnings("error", ".*references")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
    distances = []
    for method in local_sgd(99), low_rank(share=0.125):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(128, 256), nn.Linear(256, 128))
        fully_shard(model, mesh=mesh["shard"])
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = fsdp.consensus(model, inner, method, mesh, total_steps=400)
        basis = torch.randn(4, 128)
        torch.manual_seed(1 + rank)
        for x, noise in torch.randn(64, 2, 8, 4) @ basis:
            optimizer.zero_grad()
            (model(x) * noise).mean().backward()
            optimizer.step()
        distances.append(optimizer.consensus_distance())
    alone, distance = distances
    assert distance < 0.8 * alone
    assert_one_reference(optimizer, mesh["replica"].get_group())


def test_replicas_under_fsdp2_keep_one_reference() -> None:
    run_ranks(4, as_sharded_replicas)


def test_different_processors_keep_one_reference() -> None:
    module = "tests.distributed.rounds.other_processors"
    output = launchers.run("torchrun", 3, module, [], 200).checked().output
    assert output.count("one reference") == 3


def one_rank_is_late(rank: int, path: Path) -> None:
    """Rank 1 sends the round of step 8 only when rank 0 has completed step 11 without it."""
    store = dist.FileStore(str(path), 2)
    run = Run(low_rank(share=0.0625, round_trip=4), (ConsensusOptimizer, rank)).train(7)
    if rank == 0:
        run.train(4)
        store.set("ahead", "")
    else:
        store.wait(["ahead"], timedelta(seconds=30))
        run.train(4)
    assert_one_reference(run.train(5).optimizer)


def test_no_step_waits_for_a_round_that_takes_several_steps(tmp_path: Path) -> None:
    run_ranks(2, one_rank_is_late, tmp_path / "store")
