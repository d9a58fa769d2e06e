"""What wrapping does to a model: the initial broadcast, and tensors that keep their storage."""

import pytest

from consensus_opt import (
    gossip_sgd,
)
from tests.support.harness import run_ranks
from tests.support.net_with_buffers import Net, State, snapshot, wrap
from tests.support.problems import same, train


def start(rank: int, share: bool) -> tuple[State, State]:
    model = Net(rank)
    own = snapshot(model)
    wrap(model, gossip_sgd("ring"), broadcast=share)
    return own, snapshot(model)


@pytest.mark.parametrize("share", [True, False])
def test_R066_training_starts_from_rank_0_or_from_each_ranks_own(share: bool) -> None:
    outcomes = run_ranks(4, start, share)
    for own, now in outcomes:
        assert same(now, outcomes[0][0] if share else own)


def hold_addresses(rank: int) -> bool:
    model = Net(rank)
    optimizer = wrap(model, gossip_sgd("ring"))
    held, views = model.state_dict(), [p.detach() for p in model.parameters()]
    train(model, optimizer, range(3), rank)
    with optimizer.averaged():
        pass
    optimizer.synchronize()
    own = [p.detach() for p in model.parameters()]
    return same(dict(held), dict(model.state_dict())) and same(views, own)


def test_what_is_taken_of_a_model_after_it_was_wrapped_follows_it() -> None:
    """So does a CUDA graph, which reads and writes fixed addresses."""
    assert run_ranks(2, hold_addresses) == [True, True]
