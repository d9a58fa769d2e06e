"""What the mean model makes of buffers that learn on each worker by themselves."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from consensus_opt import ConsensusOptimizer, StackedTransport, local_sgd


def layer(**shapes: tuple[int, ...]) -> nn.Module:
    """Return a module whose buffers hold 0, 1 and 2 on three stacked workers."""
    module = nn.Module()
    for name, shape in shapes.items():
        values = torch.stack([torch.full(shape, float(worker)) for worker in range(3)])
        module.register_buffer(name, values)
    return module


@pytest.mark.parametrize(
    ("shapes", "expected"),
    [
        ({"codebook": (8, 4), "cluster_size": (8,)}, 0),
        ({"centre": (4,)}, 1),
        ({"first": (4, 4), "second": (4, 4), "third": (4, 4)}, 1),
    ],
    ids=["a codebook is worker 0's", "a vector has a mean", "so has a moving average"],
)
def test_the_mean_model(shapes: dict[str, tuple[int, ...]], expected: float) -> None:
    weights = nn.ParameterList(torch.zeros(3, 4, 4) for _ in range(3))
    model = nn.ModuleList([weights, layer(**shapes)])
    optimizer = ConsensusOptimizer(
        torch.optim.SGD(weights),
        local_sgd(2),
        model=model,
        transport=StackedTransport(3),
        broadcast=False,
    )
    with optimizer.averaged():
        assert all((each == expected).all() for each in model.buffers())
