"""``auto()`` in DeepSpeed's block goes through all its methods, on two nodes of two ranks."""

import pytest
import torch

from tests.support.given_link import TOUR, TOUR_PASSES, falls_twice_and_rises, given_link
from tests.support.launchers import launch, report
from tests.support.low_rank_gradients import held_out_loss, network

CASES = "stage 1", "stage 3 offloaded in bf16"


@pytest.mark.deepspeed
def test_all_ranks_have_one_model_after_each_change() -> None:
    reports = launch("deepspeed", 4, __name__, timeout=500)
    for name in CASES:
        expected = reports[0][name]
        assert expected["loss"] < held_out_loss(network()) - 0.15, name
        for found in (each[name] for each in reports):
            assert found["methods"] == TOUR, name
            assert found["norms"] == expected["norms"], name
            assert torch.equal(found["weights"], expected["weights"]), name
            assert torch.equal(found["in training"], expected["in evaluation"]), name


if __name__ == "__main__":
    import deepspeed

    from tests.engines.deepspeed import low_rank

    deepspeed.init_distributed("gloo")
    block = {"method": "auto", "replica_size": 2}
    with given_link(falls_twice_and_rises):
        found = {name: low_rank.train(*low_rank.CASES[name], block, TOUR_PASSES) for name in CASES}
    report(torch.distributed.get_rank(), found)
