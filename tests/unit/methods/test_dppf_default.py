"""``dppf()`` needs no number to be chosen: 4 workers learn digits, some with wrong labels."""

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import conv2d, cross_entropy
from torch.optim.lr_scheduler import CosineAnnealingLR

from benchmarks.common.data import load
from consensus_opt import ConsensusOptimizer, Method, StackedTransport, dppf, local_sgd

N, BATCH, STEPS = 4, 8, 22
"""Workers, images of each in a step, steps of an epoch."""
IMAGES = N * BATCH * STEPS

Layer = tuple[int, int, int, int, int]
"""Inputs, outputs, kernel, stride, padding."""
CNN: list[Layer] = [(1, 8, 3, 1, 1), (8, 16, 3, 2, 1), (16, 16, 3, 2, 1), (16, 10, 2, 1, 0)]
MLP: list[Layer] = [(1, 16, 8, 1, 0), (16, 10, 1, 1, 0)]


def logits(layers: Sequence[Layer], parameters: Sequence[Tensor], x: Tensor) -> Tensor:
    """Outputs (batch, N, 10) for images (batch, N, 8, 8): each worker is a group of channels."""
    for number, (_, _, _, stride, padding) in enumerate(layers):
        weight, bias = (each.flatten(0, 1) for each in parameters[2 * number : 2 * number + 2])
        x = conv2d(x.relu() if number else x, weight, bias, stride, padding, groups=N)
    return x.view(-1, N, 10)


def accuracy(
    method: Method,
    layers: Sequence[Layer],
    epochs: int,
    redrawn: float = 0.0,
    total_steps: int | None = None,
) -> float:
    """Accuracy of the mean model on 1,093 other digits, of which no label is redrawn."""
    digits = load("digits")
    x, y = torch.cat([digits.train_x, digits.test_x]), torch.cat([digits.train_y, digits.test_y])
    torch.manual_seed(0)
    labels = torch.where(torch.rand(len(y)) < redrawn, torch.randint(10, y.shape), y)
    start = [p for a, b, kernel, _, _ in layers for p in nn.Conv2d(a, b, kernel).parameters()]
    parameters = [nn.Parameter(torch.stack([p.detach()] * N)) for p in start]
    inner = torch.optim.SGD(parameters, lr=0.1, momentum=0.9, nesterov=True, weight_decay=5e-4)
    optimizer = ConsensusOptimizer(
        inner, method, transport=StackedTransport(N), total_steps=total_steps
    )
    schedule = CosineAnnealingLR(optimizer, epochs * STEPS)
    for _ in range(epochs):
        for rows in torch.randperm(IMAGES).view(STEPS, BATCH, N):
            optimizer.zero_grad()
            outputs = logits(layers, parameters, x[rows, 0])
            (N * cross_entropy(outputs.flatten(0, 1), labels[rows].flatten())).backward()
            optimizer.step()
            schedule.step()
    with optimizer.averaged(), torch.no_grad():
        found = logits(layers, parameters, x[IMAGES:].expand(-1, N, -1, -1))[:, 0].argmax(1)
    return float((found == y[IMAGES:]).float().mean())


@pytest.mark.slow
def test_wrong_labels_are_learned_by_local_sgd_and_not_by_dppf() -> None:
    """Over 4 seeds: 0.72 (deviation 0.02) and 0.84 (0.02)."""
    pushed = accuracy(dppf(), CNN, 24, redrawn=0.4, total_steps=24 * STEPS)
    assert pushed > accuracy(local_sgd(4), CNN, 24, redrawn=0.4) + 0.05


@pytest.mark.slow
def test_with_right_labels_dppf_costs_nothing() -> None:
    """Over 4 seeds: 0.96 (0.005) twice."""
    pushed = accuracy(dppf(), CNN, 10, total_steps=10 * STEPS)
    assert pushed > accuracy(local_sgd(4), CNN, 10) - 0.04


@pytest.mark.slow
def test_a_small_network_that_an_absolute_radius_ruins_is_unharmed() -> None:
    """Over 4 seeds: 0.94 (0.01) twice, and 0.80 (0.07) with a radius of 5, as users are warned."""
    averaged = accuracy(local_sgd(4), MLP, 5)
    assert accuracy(dppf(), MLP, 5) > averaged - 0.04
    with pytest.warns(UserWarning, match=r"pushed to a radius of lam / alpha = 0\.5 / 0\.1 = 5 "):
        assert accuracy(dppf(alpha=0.1, lam=0.5), MLP, 5) < averaged - 0.04


@pytest.mark.slow
@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(("share", "steps"), [(0.3, None), (0.5, range(55, 68)), (1.2, range(4))])
def test_a_radius_warns_beyond_a_third_of_the_norm_and_at_once_if_it_will_exceed_it(
    share: float, steps: range | None, stream: bool, recwarn: pytest.WarningsRecorder
) -> None:
    """The cosine reaches two thirds of its final value at step 61."""
    weights = nn.Parameter(torch.full((N, 100), 0.1))  # their norm is 1
    method = dppf(1, alpha=0.1, lam=0.1 * share, stream=stream)
    inner = torch.optim.SGD([weights], lr=0.1)
    optimizer = ConsensusOptimizer(inner, method, transport=StackedTransport(N), total_steps=100)
    while optimizer.clock < 100 and not (found := [w for w in recwarn if "radius" in str(w)]):
        optimizer.step()
    assert optimizer.clock in steps if steps else not found
