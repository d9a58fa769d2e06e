"""The test by which streaming finds that the workers' data differ."""

import numpy as np
import pytest
import torch
from torch import nn

from consensus_opt import controlled_streaming
from consensus_opt.rounds.monitoring.data_skew import DataSkew
from consensus_opt.simulation import Simulation


@pytest.mark.parametrize("bias", [0, 0.1])
def test_a_regression_with_little_noise_ends_local_steps_only_if_the_data_differ(
    bias: float,
) -> None:
    workers, inputs = 2, 64
    torch.manual_seed(0)
    truth = torch.randn(inputs, 1) + bias * torch.randn(workers, inputs, 1)
    job = Simulation(
        nn.Linear(inputs, 1), workers, controlled_streaming(), loss=nn.functional.mse_loss
    )
    for _ in range(70):
        x = torch.randn(workers, 256, inputs)
        job.step(x, x @ truth + 0.01 * torch.randn(workers, 256, 1))
    assert job.optimizer.method.keeps_workers_identical == bool(bias)


def test_steps_that_overflow_are_left_out_of_the_cosine() -> None:
    found = DataSkew()
    for step in range(12):
        found.add(np.eye(2, 32) + (np.inf if step % 3 == 0 else 0.1))
    assert (found.steps, found.cosine) == (8, 1.0)


def test_a_loss_scale_of_its_own_is_no_bias_of_a_worker() -> None:
    found = DataSkew()
    random = np.random.RandomState(0)
    for _ in range(8):
        found.add((3 + random.randn(2, 32)) * [[1], [4]])
    assert abs(found.cosine) < 0.1
