"""Lets a rank sleep through its passes, which leaves the processor free to send as a GPU does."""

import time
from functools import partial

from torch import Tensor, nn


class Pace:
    """Stretches a forward pass to a third of `seconds`, and the backward pass to the rest.

    A layer's share is its share of the multiplications. The optimizer's time comes on top.
    """

    def __init__(self, model: nn.Module, seconds: float) -> None:
        self.seconds, self.start, self.work = seconds, 0.0, 0
        model.register_forward_pre_hook(self._begin)
        for layer in model.modules():
            if type(layer).__name__ in ("Linear", "Conv2d", "Conv1D"):  # the last is GPT-2's Linear
                layer.register_forward_hook(self._count)

    def _begin(self, *_: object) -> None:
        self.start, self.work = time.perf_counter(), 0

    def _count(self, layer: nn.Module, inputs: tuple[Tensor], output: Tensor) -> None:
        if output.requires_grad:
            output.register_hook(partial(self._wait, self.work))
        terms = layer.weight[0].numel() if isinstance(layer, nn.Conv2d) else inputs[0].shape[-1]
        self.work += output.numel() * terms

    def _wait(self, work_left: int, _gradient: Tensor) -> None:
        due = self.start + self.seconds * (1 - 2 / 3 * work_left / self.work)
        time.sleep(max(0.0, due - time.perf_counter()))
