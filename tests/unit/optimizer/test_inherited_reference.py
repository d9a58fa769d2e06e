"""A change between streaming methods keeps the reference copy, which spares a broadcast."""

import pytest
import torch

from consensus_opt import controlled_streaming
from tests.support.low_rank import Run

SIGNS = controlled_streaming(share=0.25, delay=1)
FACTORS = controlled_streaming(share=0.25, compress="low_rank")


@pytest.mark.parametrize("workers", [2, 3])
def test_no_model_crosses_the_link_and_the_workers_stay_together(workers: int) -> None:
    run = Run(SIGNS, workers).train(20)
    usual = max(each.bytes_sent for each in run.records)
    for method in FACTORS, SIGNS:
        run.optimizer.set_method(method)
        run.train(20)
    assert max(each.bytes_sent for each in run.records) < 1.5 * usual
    assert run.distance() < 1.5 * Run(SIGNS, workers).train(60).distance()


def test_weights_that_are_written_after_the_change_get_a_new_reference() -> None:
    run = Run(SIGNS).train(20)
    run.optimizer.set_method(FACTORS)
    with torch.no_grad():
        for parameter in run.x:
            parameter.fill_(1000)
    run.train(4)
    assert (run.reference() - 1000).abs().max() < 100
    assert (run.values() - 1000).abs().max() < 100
