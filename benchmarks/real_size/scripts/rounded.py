"""Run a training script on two nodes under DDP, with gradients that `rounding.py` has rounded.

    rounded.py {dose,check} SCRIPT [ARGUMENT...]

Two nodes swap their messages and average them, so an exact all-reduce of the rounded gradients
simulates a codec. With `check`, the script trains with `quantized_gradients()`, and each step
prints how its gradients compare with those of the reference implementation.
"""

import runpy
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from imagenet_jobs import JOBS, Job
from torch import Tensor, nn

from benchmarks.real_size import rounding

Rounding = Callable[[Tensor], Tensor]


class Simulated(Job):
    """Rounds each gradient before DDP averages it."""

    def __init__(self, kind: Callable[[Tensor], Rounding], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._kind = kind

    def prepare(self, model: nn.Module, *arguments: Any) -> None:
        for parameter in model.parameters():
            parameter.register_hook(partial(self.on_gradient, parameter, self._kind(parameter)))
        super().prepare(model, *arguments)

    def on_gradient(self, parameter: Tensor, rounded: Rounding, gradient: Tensor) -> Tensor:
        flat = torch.empty_like(parameter).copy_(gradient).as_strided([parameter.numel()], [1])
        return rounded(flat).as_strided(parameter.shape, parameter.stride())


class Checked(Simulated):
    """Leaves the gradients to the package, and compares its result with the simulation."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(rounding.Plain, *arguments)
        self._rounded: dict[Tensor, Tensor] = {}

    def on_gradient(self, parameter: Tensor, rounded: Rounding, gradient: Tensor) -> Tensor:
        self._rounded[parameter] = super().on_gradient(parameter, rounded, gradient)
        return gradient

    def reduced_gradients(self) -> AbstractContextManager[Any]:
        different = 0
        for parameter in self.model.parameters():
            total = self.sum(self._rounded.pop(parameter).contiguous())
            different += int((parameter.grad != total / self.size).sum())
        values = sum(parameter.numel() for parameter in self.model.parameters())
        print(f"{different} of {values} values differ from the reference", flush=True)
        return super().reduced_gradients()


KINDS = {
    "dose": partial(Simulated, rounding.Dosed),
    "check": Checked,
}

if __name__ == "__main__":
    JOBS["torch"] = KINDS[sys.argv[1]]
    del sys.argv[:2]
    runpy.run_path(sys.argv[0], run_name="__main__")
