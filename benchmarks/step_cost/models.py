"""The trainings whose steps are simulated here, and timed on GPUs by `benchmarks.gpu.hidden`."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch

from benchmarks.common.shapes import Shapes, resnet50, vit_b
from benchmarks.step_cost.pinned import pinned
from benchmarks.tolerances import prices
from consensus_opt import Method


class Model(NamedTuple):
    """Its parameters, its optimizer and what `plan` calls that, and the seconds of both passes."""

    shapes: Shapes
    optimizer: Callable[..., torch.optim.Optimizer]
    kind: str
    seconds: float

    def price(self, workers: int) -> prices.Price:
        """Return what the default control sent in our trainings with such an optimizer."""
        return prices.PRICES[self.kind][prices.measured_as(workers)][1]

    def levels(self, workers: int) -> dict[str, Method]:
        """Return the method, held at the mean size of each kind of step."""
        price = self.price(workers)
        return {"background": pinned(price.share, False), "waiting": pinned(price.bits or 1, True)}

    def mean_step(self, workers: int, background: float, waiting: float) -> float:
        """Return the mean of a training's steps, given the seconds of both kinds."""
        waits = self.price(workers).waits
        return (1 - waits) * background + waits * waiting


MODELS = {
    "ResNet-50": Model(resnet50(), partial(torch.optim.SGD, momentum=0.9), "SGD", 0.07),
    "ViT-B": Model(vit_b(), torch.optim.AdamW, "Adam", 0.13),
}
