"""Sharpness and ensembles over real ranks: what stacked workers find, and every bit restored."""

import copy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from consensus_opt import (
    ConsensusOptimizer,
    Recompute,
    StackedTransport,
    checkpoint,
    gossip_sgd,
    local_sgd,
    sharpness,
)
from consensus_opt.integrations import fsdp
from tests.support.harness import run_ranks
from tests.support.problems import flat, mlp, same, train

N = 4
X = torch.linspace(-1, 1, 6 * 40).view(40, 6).sin()
Y = (X[:, 0] > 0).long()


def loss_of(model: nn.Module) -> Tensor:
    return nn.functional.cross_entropy(model(X), Y)


def measure(optimizer: ConsensusOptimizer, loss: Any) -> list[Any]:
    found = [
        sharpness.inverse_mean_valley(optimizer, loss, kappa=1.5),
        sharpness.epsilon_sharpness(optimizer, loss, rise=0.05),
        sharpness.low_pass(optimizer, loss, sigma=0.001, draws=8),
    ]
    losses, places = sharpness.plane(optimizer, loss, points=4)
    return [*found, losses, places, sharpness.along(optimizer, loss, [0.0, 1.0])]


def on_ranks(rank: int, folder: str) -> dict[str, Any]:
    model = mlp()
    optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), local_sgd(50))
    train(model, optimizer, range(5), rank)
    before = flat(model)
    found = measure(optimizer, lambda: loss_of(model))
    assert same(before, flat(model))
    checkpoint.save(folder, model, optimizer)
    joint = optimizer.ensemble(model(X).softmax(-1))
    return {"found": found, "row": before, "joint": joint}


def test_ranks_measure_what_stacked_workers_do_and_predict_together(tmp_path: Path) -> None:
    ranks = run_ranks(N, on_ranks, str(tmp_path))
    rows = nn.Parameter(torch.stack([each["row"] for each in ranks]))
    inner = torch.optim.SGD([rows], lr=0.1)
    transport = StackedTransport(N)
    stacked = ConsensusOptimizer(inner, local_sgd(50), transport=transport, broadcast=False)
    model = mlp()
    sizes = [p.numel() for p in model.parameters()]

    def each() -> Tensor:
        named = [
            dict(zip(dict(model.named_parameters()), row.split(sizes), strict=True)) for row in rows
        ]
        shapes = {name: p.shape for name, p in model.named_parameters()}
        models = [{name: value.view(shapes[name]) for name, value in one.items()} for one in named]
        outputs = [torch.func.functional_call(model, one, (X,)) for one in models]
        return torch.stack([nn.functional.cross_entropy(out, Y) for out in outputs])

    expected = measure(stacked, each)
    for found in (rank["found"] for rank in ranks):
        for one, other in zip(found[:2], expected[:2], strict=True):
            assert one.value == pytest.approx(other.value, rel=0.02)
            assert (one.loss, one.norm) == pytest.approx((other.loss, other.norm), rel=1e-4)
        assert found[2].value == pytest.approx(expected[2].loss, rel=1e-3)  # hardly any noise
        for one, other in zip(found[3:], expected[3:], strict=True):
            torch.testing.assert_close(one, other, rtol=1e-3, atol=1e-4)
        assert same(found[3], ranks[0]["found"][3])
    members = []
    for state in checkpoint.members(tmp_path):
        model.load_state_dict(state)
        members.append(model(X).softmax(-1).detach())
    assert len(members) == N
    for rank in ranks:
        torch.testing.assert_close(rank["joint"], torch.stack(members).mean(0))


def valleys(model: nn.Module, optimizer: ConsensusOptimizer, worker: int) -> list[float]:
    """After an evaluation, from which fully_shard keeps some layers whole."""
    with torch.no_grad():
        loss_of(model)

    def probe() -> None:
        train(model, torch.optim.SGD(model.parameters(), lr=0.1), range(5, 8), worker)

    call = partial(sharpness.inverse_mean_valley, optimizer, lambda: loss_of(model).detach(), 1.5)
    found = [call(probe=probe), call(), call(probe=probe, normalize=True)]
    return [number for each in found for number in (each.value, each.loss, each.norm, each.radius)]


def in_pieces(rank: int) -> list[float]:
    """Two replicas of two ranks each."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
    model = mlp()
    fully_shard(model, mesh=mesh["shard"])
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = fsdp.consensus(model, inner, gossip_sgd("ring", 50), mesh)
    train(model, optimizer, range(5), rank // 2)
    return valleys(model, optimizer, rank // 2)


def whole(rank: int) -> list[float]:
    model = mlp()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = ConsensusOptimizer(inner, gossip_sgd("ring", 50))
    train(model, optimizer, range(5), rank)
    return valleys(model, optimizer, rank)


def test_a_sharded_replica_has_the_valley_of_a_whole_one() -> None:
    pieces, wholes = run_ranks(4, in_pieces), run_ranks(2, whole)
    for found in pieces:
        assert found == pytest.approx(wholes[0], rel=0.02)


def with_batch_norm(rank: int) -> tuple[float, float]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
    inner = torch.optim.SGD(model.parameters())
    optimizer = ConsensusOptimizer(inner, local_sgd(50), model=model)
    train(model, optimizer, range(2), rank)
    model[0].bias.data += rank  # only the statistics of this worker's own point make up for that
    worker = copy.deepcopy(model)
    torch.optim.swa_utils.update_bn([X], worker)
    found = sharpness.along(optimizer, lambda: loss_of(model.eval()), [1.0], Recompute([X]))
    return found[rank, 0].item(), loss_of(worker.eval()).item()


def test_each_rank_recomputes_the_statistics_of_its_own_point() -> None:
    for found, expected in run_ranks(2, with_batch_norm):
        assert found == pytest.approx(expected, rel=1e-4)
