"""``auto()`` under Horovod goes through all its methods, also while a rank has joined."""

from typing import Any

import pytest
import torch

from consensus_opt import auto
from tests.support.given_link import (
    TOUR,
    TOUR_PASSES,
    falls_twice_and_rises,
    given_link,
    methods_of,
)
from tests.support.launchers import launch, report
from tests.support.low_rank_gradients import flat, held_out_loss, loss_of, network


def train(hvd: Any, steps: int) -> tuple[list[str], torch.Tensor, float]:
    net, records = network(), []
    inner = torch.optim.AdamW(net.parameters(), 0.003)
    optimizer = hvd.DistributedOptimizer(inner, method=auto(), model=net, telemetry=records.append)
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(net, hvd.rank(), step).backward()
        optimizer.step()
    hvd.join()
    return methods_of(records), flat(net.parameters()), held_out_loss(net)


@pytest.mark.horovod
def test_all_ranks_follow_each_choice() -> None:
    (whole, joined), (others, _) = launch("horovodrun-gloo", 2, __name__)
    methods, weights, loss = whole
    assert methods == others[0] == TOUR
    assert torch.equal(weights, others[1])
    assert loss < held_out_loss(network()) - 0.15
    assert joined[0] == TOUR[:4]


if __name__ == "__main__":
    import consensus_opt.integrations.horovod as hvd

    hvd.init()
    with given_link(falls_twice_and_rises):
        report(hvd.rank(), [train(hvd, TOUR_PASSES), train(hvd, 2 if hvd.rank() else 30)])
