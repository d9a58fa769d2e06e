"""The second factor: the seconds of a step, between two machines with a throttled link.

A rank computes a tiny batch, and sleeps for the rest of the time that a GPU would take for each
layer. So DDP sends during the backward pass, and the link decides, not the number of cores.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks import network
from benchmarks.common.measuring import be_a_rank, command_line
from benchmarks.common.store import Run
from benchmarks.common.tasks import TASKS
from benchmarks.race.contenders import ALONE, Training, size_in_bytes


class Timing(NamedTuple):
    """The seconds that a step computes, the steps that are timed in a turn, and the turns."""

    seconds: float = 0.2
    steps: int = 8
    turns: int = 3


TIMINGS = {"language_model": Timing(), "resnet": Timing(), "distilgpt2": Timing(2.0, 4, 1)}
WARM_UP = 4
LINKS = (0.25, 1, 4)
"""Steps that an all-reduce of the gradients takes between two ranks."""
CLUSTERS = (("language_model", 1), ("resnet", 1), ("distilgpt2", 1), ("language_model", 2))
"""Task, and ranks a node."""


def measure(task: str, ranks: int, link: float, names: Sequence[str]) -> list[Run]:
    """Time the contenders in turns, behind one link; needs root."""
    TASKS[task].held_out()  # downloads now what the ranks cannot
    size = size_in_bytes(TASKS[task].model())
    bandwidth = network.bandwidth_for(size, link * TIMINGS[task].seconds)
    found = network.among(2, bandwidth, __name__, [json.dumps([task, ranks, names])], ranks=ranks)
    return [{"task": task, "ranks": ranks, "link": link, **run} for run in found]


def take_turns(task: str, ranks: int, names: Sequence[str]) -> list[Run]:
    """Return each turn's step of each contender, beside that turn's step without a network."""
    found = []
    gradients = torch.zeros(size_in_bytes(TASKS[task].model()) // 4)
    for _ in range(TIMINGS[task].turns):
        alone = time_steps(ALONE, task, ranks)["seconds"]
        beside = {"alone": alone, "all_reduce": all_reduce_seconds(gradients)}
        found += [{"name": name, **time_steps(name, task, ranks), **beside} for name in names]
    return found


def time_steps(name: str, task: str, ranks: int) -> Run:
    """Return the seconds of a step, and the bytes that this machine sends in it."""
    seconds, steps, _ = TIMINGS[task]
    tiny = replace(TASKS[task], steps=WARM_UP + steps, batch=dist.get_world_size())
    training = Training(name, tiny, seed=0, replica_size=ranks)
    Pace(training.model, seconds)
    dist.barrier()
    marks = [(time.perf_counter(), network.bytes_sent()) for _ in training.steps()]
    training.finish()
    (start, before), (end, after) = marks[WARM_UP - 1], marks[-1]
    return {"seconds": slowest((end - start) / steps), "bytes": (after - before) // steps}


def all_reduce_seconds(tensor: Tensor) -> float:
    """Time a bare all-reduce."""
    dist.barrier()
    start = time.perf_counter()
    dist.all_reduce(tensor)
    return slowest(time.perf_counter() - start)


def slowest(seconds: float) -> float:
    """Return the largest value of all ranks."""
    found = torch.tensor(seconds)
    dist.all_reduce(found, dist.ReduceOp.MAX)
    return round(found.item(), 4)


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
        output.register_hook(partial(self._wait, self.work))
        terms = layer.weight[0].numel() if isinstance(layer, nn.Conv2d) else inputs[0].shape[-1]
        self.work += output.numel() * terms

    def _wait(self, work_left: int, _gradient: Tensor) -> None:
        due = self.start + self.seconds * (1 - 2 / 3 * work_left / self.work)
        time.sleep(max(0.0, due - time.perf_counter()))


if __name__ == "__main__":
    parser = command_line("race.seconds", "One rank of `python -m benchmarks.race`.")
    parser.add_argument("turns", type=json.loads)
    options = parser.parse_args()
    be_a_rank(options.rank_of, partial(take_turns, *options.turns))
