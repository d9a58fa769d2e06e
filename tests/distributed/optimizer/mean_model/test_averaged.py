"""``averaged()`` and ``consensus_distance()`` on real ranks."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from consensus_opt import (
    ConsensusOptimizer,
    checkpoint,
    gossip_sgd,
)
from tests.support.harness import run_ranks
from tests.support.net_with_buffers import Net, snapshot, wrap
from tests.support.problems import batch, same, train


def refused_inside(model: nn.Module, optimizer: ConsensusOptimizer) -> list[Callable[[], Any]]:
    """What would be undone at the end of ``averaged()``, or would keep the mean as one's own."""
    return [
        optimizer.step,
        optimizer.synchronize,
        lambda: optimizer.load_state_dict(optimizer.state_dict()),
        lambda: checkpoint.save("nowhere", model, optimizer),
        lambda: checkpoint.load("nowhere", model, optimizer),
    ]


def evaluate_mean(rank: int) -> dict[str, Any]:
    model = Net(rank)
    optimizer = wrap(model, gossip_sgd("one_peer_exponential"), broadcast=False)
    train(model, optimizer, range(3), rank)
    seen: dict[str, Any] = {"before": snapshot(model)}
    with optimizer.averaged():
        seen["inside"] = snapshot(model)
        model(batch(rank, 99)[0])  # BatchNorm counts and moves its statistics
    seen["after"] = snapshot(model)
    with pytest.raises(ZeroDivisionError), optimizer.averaged():
        _ = 1 / 0
    seen["after an error"] = snapshot(model)
    with optimizer.averaged():
        with optimizer.averaged():
            seen["nested"] = snapshot(model)
        for call in refused_inside(model, optimizer):
            with pytest.raises(RuntimeError, match=r"\(\) was called inside 'with optimizer.av"):
                call()
    seen["clock"] = optimizer.clock
    seen["distance"] = optimizer.consensus_distance()
    optimizer.synchronize()
    seen["synchronized"] = snapshot(model)
    return seen


@pytest.fixture(scope="module")
def outcomes() -> list[dict[str, Any]]:
    return run_ranks(4, evaluate_mean)


def test_R067_R140_the_mean_model_is_put_in_place_and_every_bit_is_restored(outcomes: Any) -> None:
    names = [name for name, value in outcomes[0]["before"].items() if value.is_floating_point()]
    means = {n: torch.stack([o["before"][n] for o in outcomes]).mean(0) for n in names}
    for outcome in outcomes:
        for key in ("inside", "nested", "synchronized"):
            for name in names:
                torch.testing.assert_close(outcome[key][name], means[name])
                assert same(outcome[key][name], outcomes[0][key][name])
            for name in set(outcome["before"]) - set(names):
                assert same(outcome[key][name], outcome["before"][name])
        assert same(outcome["after"], outcome["before"])
        assert same(outcome["after an error"], outcome["before"])
        assert outcome["clock"] == 3


def test_the_consensus_distance_is_exact_and_the_same_on_all_ranks(outcomes: Any) -> None:
    trained = [n for n in outcomes[0]["before"] if n.endswith(("weight", "bias", "frozen"))]
    rows = torch.stack([torch.cat([o["before"][n].flatten() for n in trained]) for o in outcomes])
    expected = (rows - rows.mean(0)).double().square().sum(1).mean().sqrt()
    assert len({outcome["distance"] for outcome in outcomes}) == 1
    assert outcomes[0]["distance"] == pytest.approx(float(expected), rel=1e-5)
