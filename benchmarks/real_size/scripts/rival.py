"""Run a training script with a rival that takes local steps, in place of the script's baseline.

    rival.py {sparseloco,torchft} SCRIPT --baseline [--set KEY=JSON...] [ARGUMENT...]

Both rivals keep weights that all workers share. The script evaluates and saves those, so that no
model has to cross the link for it. With `--set bf16=true`, products and convolutions round their
inputs to bf16 where the processor has it, as those of a GPU round to TF32.
"""

import argparse
import json
import runpy
import sys
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from imagenet_jobs import JOBS, Job
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from benchmarks.real_size import streaming_diloco
from benchmarks.real_size.sparseloco import SparseLoCo


class Rival(Job):
    """A worker without DDP. A subclass keeps the `shared` weights of each parameter."""

    shared: dict[Tensor, Tensor]

    def __init__(self, settings: argparse.Namespace, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.settings = settings
        self.taken = 0

    def prepare(self, model: nn.Module, optimizer: Optimizer, method: None, steps: int) -> None:
        self.model = self.forward = model
        self.optimizer = optimizer
        self.steps = steps

    def step(self, loss: Tensor) -> None:
        super().step(loss)
        self.taken += 1

    def evaluate_and_save(self, evaluate: Callable[[], None], extra: dict[str, Any]) -> None:
        own = [parameter.detach().clone() for parameter in self.shared]
        _copy(self.shared.values(), into=self.shared)
        super().evaluate_and_save(evaluate, extra)
        _copy(own, into=self.shared)


class Sparse(Rival):
    """SparseLoCo, whose rounds block. One more round follows the last step."""

    def prepare(self, model: nn.Module, *arguments: Any) -> None:
        super().prepare(model, *arguments)
        parameters = list(model.parameters())
        self._worker = SparseLoCo(parameters, self.settings.density, self.settings.over_senders)
        self.shared = dict(zip(parameters, self._worker.shared, strict=True))

    def step(self, loss: Tensor) -> None:
        super().step(loss)
        if self.taken % self.settings.period == 0 or self.taken == self.steps:
            message = self._worker.send()
            messages = [torch.empty_like(message) for _ in range(self.size)]
            dist.all_gather(messages, message)
            self._worker.receive(messages)


class Torchft(Rival):
    """torchft's Streaming DiLoCo. It starts no round that the training is too short to apply."""

    def prepare(self, model: nn.Module, *arguments: Any) -> None:
        super().prepare(model, *arguments)
        settings = self.settings
        self.shared = {each: each.detach().clone() for each in model.parameters()}
        fragments = streaming_diloco.split(list(self.shared), settings.fragments)
        outer = [self._outer_optimizer(each) for each in fragments]
        self._last_round = self.steps - self.steps % (settings.period // settings.fragments)
        self._rounds = ExitStack()
        self._rounds.enter_context(
            streaming_diloco.rounds(
                fragments, self.optimizer, outer, settings.period, settings.delay, settings.mixing
            )
        )

    def step(self, loss: Tensor) -> None:
        super().step(loss)
        if self.taken == self._last_round:
            self._rounds.close()

    def _outer_optimizer(self, fragment: nn.ParameterList) -> Optimizer:
        """After its step, the fragment holds the shared weights until torchft mixes them."""
        momentum = self.settings.momentum
        outer = SGD(fragment, self.settings.lr, momentum, nesterov=momentum > 0)
        shared = [self.shared[each] for each in fragment]
        outer.register_step_post_hook(lambda *_: _copy(fragment, into=shared))
        return outer


@torch.no_grad()
def _copy(sources: Iterable[Tensor], into: Iterable[Tensor]) -> None:
    for source, target in zip(sources, into, strict=True):
        target.copy_(source)


def read_settings() -> argparse.Namespace:
    """Return the values of --set, which the script ignores beside --baseline."""
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--set", action="append", default=[])
    options, _ = parser.parse_known_args()
    pairs = (each.split("=") for each in options.set)
    return argparse.Namespace(**{key: json.loads(value) for key, value in pairs})


RIVALS = {"sparseloco": Sparse, "torchft": Torchft}

if __name__ == "__main__":
    settings = read_settings()
    if getattr(settings, "bf16", False):
        torch.backends.mkldnn.matmul.fp32_precision = "bf16"
        torch.backends.mkldnn.conv.fp32_precision = "bf16"
    JOBS["torch"] = partial(RIVALS[sys.argv[1]], settings)
    del sys.argv[:2]
    runpy.run_path(sys.argv[0], run_name="__main__")
