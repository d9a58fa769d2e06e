"""Every topology works with any number of workers, also with one."""

import pytest
import torch
from torch import Tensor
from torch.optim import SGD, Adam

from consensus_opt import (
    ConsensusOptimizer,
    dppf,
    gossip_sgd,
)
from consensus_opt.topology import topology
from tests.support.harness import run_ranks
from tests.support.problems import flat, mlp, random_rows, same, stacked, train

TOPOLOGIES = ("ring", "star", "torus", "exponential", "one_peer_exponential")
TOPOLOGIES += ("base2", "base3", "complete")


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_R034_R072_on_one_worker_every_topology_is_the_inner_optimizer(name: str) -> None:
    bare_model, model = mlp(), mlp()
    bare = Adam(bare_model.parameters())
    wrapped = ConsensusOptimizer(Adam(model.parameters()), dppf(period=1, topology=name))
    train(bare_model, bare, range(3))
    train(model, wrapped, range(3))
    with wrapped.averaged():
        assert same(flat(model), flat(bare_model))
    wrapped.synchronize()
    assert wrapped.consensus_distance() == 0.0
    assert same(flat(model), flat(bare_model))


@pytest.mark.parametrize("n", [1, 2, 3, 5, 6, 7])
@pytest.mark.parametrize("name", TOPOLOGIES)
def test_R082_R083_any_number_of_workers_mixes_and_keeps_the_mean(name: str, n: int) -> None:
    rows = random_rows(n, 9, dtype=torch.float64)
    parameter, optimizer = stacked(rows, gossip_sgd(name))
    for exchange in range(4):
        rows = torch.tensor(topology(name).mixing(n, exchange).weights) @ rows
        optimizer.step()
        torch.testing.assert_close(parameter.detach(), rows)


def train_three_or_five(rank: int) -> list[Tensor]:
    models = []
    for name in ("ring", "one_peer_exponential", "base2"):
        model = mlp(seed=rank)
        inner = SGD(model.parameters(), lr=0.1)
        train(model, ConsensusOptimizer(inner, gossip_sgd(name), timeout=60), range(4), rank)
        models.append(flat(model))
    return models


@pytest.mark.parametrize("n", [3, 5])
def test_R083_odd_numbers_of_real_ranks_train(n: int) -> None:
    outcomes = run_ranks(n, train_three_or_five)
    for models in zip(*outcomes, strict=True):
        rows = torch.stack(list(models))
        assert (rows - rows.mean(0)).norm() < 0.5 * rows.mean(0).norm()
