"""``low_rank_gradients()`` in DeepSpeed's block, at each stage, and with an offloaded optimizer."""

from typing import Any

import pytest
import torch

from tests.support.launchers import launch
from tests.support.low_rank_gradients import WIDTH, held_out_loss, loss_of, network

pytestmark = pytest.mark.deepspeed
type Reports = list[dict[str, Any]]


@pytest.fixture(scope="module")
def reports() -> Reports:
    return launch("deepspeed", 4, "tests.engines.deepspeed.low_rank", timeout=500)


def loss_of_one_process(steps: int) -> float:
    net = network()
    optimizer = torch.optim.AdamW(net.parameters(), 0.003)
    for step in range(steps):
        optimizer.zero_grad()
        losses = [loss_of(net, rank, 2 * step + each) for rank in range(4) for each in range(2)]
        torch.stack(losses).mean().backward()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 0.05)
        optimizer.step()
    return held_out_loss(net)


def test_all_ranks_have_one_model_and_one_norm_and_skip_an_overflow_together(
    reports: Reports,
) -> None:
    first, *others = reports
    for name, expected in first.items():
        assert expected["skipped"] == name.startswith("stage 2"), name
        for found in (each[name] for each in others):
            assert torch.equal(found["weights"], expected["weights"]), name
            assert torch.equal(found["in evaluation"], expected["in evaluation"]), name
            assert (found["norms"], found["skipped"]) == (expected["norms"], expected["skipped"])


def test_the_ranks_of_a_node_share_their_offsets(reports: Reports) -> None:
    for name in reports[0]:
        first, second, third, fourth = (each[name]["in training"] for each in reports)
        assert torch.equal(first, second), name
        assert torch.equal(third, fourth), name
        assert not torch.equal(first, third), name


def test_factors_reach_the_loss_of_an_exact_mean(reports: Reports) -> None:
    exact = loss_of_one_process(steps=24)
    assert exact < held_out_loss(network()) - 0.15
    in_four_bits = WIDTH**2 / 2  # a rank sends half of the two matrices
    for name, found in reports[0].items():
        assert found["loss"] < exact + 0.03, name
        assert found["bytes"] < 0.6 * in_four_bits, name
