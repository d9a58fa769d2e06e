"""A model with the parameters of a real one, whose passes keep a GPU busy for a chosen time."""

import time
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.common.shapes import Shapes

WIDTH = 1024


class Paced(nn.Module):
    """Each tensor costs one matrix product in the forward pass, and two in the backward pass.

    Its gradient is noise.
    """

    def __init__(self, shapes: Shapes, batch: int, device: torch.device) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.randn(each, device=device) for each in shapes)
        self._factors = [torch.randn(rows, WIDTH, device=device) for rows in (batch, WIDTH)]

    def forward(self) -> Tensor:
        """Return a loss."""
        loss = self._factors[0].new_zeros(())
        for weight in self.weights:
            loss = _Layer.apply(loss, weight, self._factors)
        return loss


class _Layer(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, loss: Tensor, weight: Tensor, factors: list[Tensor]) -> Tensor:
        context.shape, context.factors = weight.shape, factors
        torch.mm(*factors)
        return loss.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None]:
        for _ in range(2):
            torch.mm(*context.factors)
        return gradient, torch.randn(context.shape, device=gradient.device), None


def batch_for(seconds: float, device: torch.device, trial: int = 4096) -> int:
    """Return the batch with which the three products of a tensor take about so long."""
    factors = [torch.randn(rows, WIDTH, device=device) for rows in (trial, WIDTH)]
    for _ in range(2):  # the first turn loads the library
        begun = time.perf_counter()
        for _ in range(30):
            product = torch.mm(*factors)
        product[0, 0].item()  # waits for a GPU
    return max(1, round(trial * seconds / ((time.perf_counter() - begun) / 10)))
