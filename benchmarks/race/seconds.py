"""The seconds of a step, between nodes with a throttled link.

A rank computes one sample, and sleeps for the rest of the time that a GPU would take for each
layer. So DDP sends during the backward pass, and the link decides, not the number of cores.
"""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from statistics import median

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks import network
from benchmarks.common.measuring import be_a_rank, command_line
from benchmarks.common.store import Run
from benchmarks.common.tasks import Task
from benchmarks.race import diloco
from benchmarks.race.contenders import (
    ALONE,
    DDP,
    DILOCO,
    FP16,
    OURS,
    POWER_SGD,
    SPARSE_LOCO,
    Options,
    Training,
    size_in_bytes,
)
from benchmarks.race.tasks import TASKS

LINKS = {1: 0.0, 4: 0.0, 10: 0.0, 48: 0.1}
"""Steps that an all-reduce of the gradients takes between two nodes, and the round trip."""
SECONDS = 0.2
"""What the forward and backward passes of a step take."""
TIMED_SECONDS = 3.2
"""Cycles are repeated while their passes fit into this time."""
TIMEOUT = 3600
Entry = tuple[str, Options]


def measure(task: str, workers: int, link: int, entries: Sequence[Entry]) -> list[Run]:
    """Time contenders one after the other, behind one link; needs root."""
    size = size_in_bytes(TASKS[task].model())
    bandwidth = network.bandwidth_for(size, link * SECONDS)
    samples = [each.tolist() for each in TASKS[task].draw(workers, torch.Generator())]
    what = [json.dumps([task, samples, entries])]  # so that no rank loads the data
    found = network.among(workers, bandwidth, __name__, what, TIMEOUT, round_trip=LINKS[link])
    return [{"task": task, "workers": workers, "link": link, **run} for run in found]


def time_all(task: str, samples: Sequence[list], entries: Sequence[Entry]) -> list[Run]:
    """Return the step of each entry, beside the step without a network."""
    batch = tuple(map(torch.tensor, samples))
    tiny = replace(TASKS[task], draw=lambda *_: batch, lr=1e-6, warm_up=None)
    alone = time_steps(tiny, SECONDS, ALONE, {})["seconds"]
    return [
        {"name": name, "variant": own, **time_steps(tiny, SECONDS, name, own), "alone": alone}
        for name, own in entries
    ]


def rhythm(name: str, options: Options) -> tuple[int, int]:
    """Return the steps until a contender is under way, and those after which it repeats itself."""
    if name == DILOCO:
        return options["period"] // diloco.FRAGMENTS, options["period"]
    if name == SPARSE_LOCO:
        return 1, options["period"]
    if name == OURS:
        return (4, 2) if options["wait"] else (5, round(1 / options["bits"]))
    return 1, 1


def time_steps(task: Task, seconds: float, name: str, options: Options) -> Run:
    """Return a step's seconds in the median cycle, and the bytes that this node sends in a step."""
    warm_up, cycle = rhythm(name, options)
    is_slow = name in (DDP, FP16, POWER_SGD) or options.get("wait")  # up to 20 s a step
    most = 3 if is_slow else 16
    steps = cycle * min(most, max(1, round(TIMED_SECONDS / seconds / cycle)))
    address = network.address(dist.get_rank())
    training = Training(name, replace(task, steps=warm_up + steps), 0, options, address=address)
    if name == POWER_SGD:  # its two first steps are uncompressed, which would only take long
        training.power_sgd.start_powerSGD_iter = 0
    Pace(training.model, seconds)
    dist.barrier()
    marks = [(time.perf_counter(), network.bytes_sent()) for _ in training.steps()]
    training.close()
    times, sent = zip(*marks[warm_up - 1 :: cycle], strict=True)
    step = median(after - before for before, after in pairwise(times)) / cycle
    return {"seconds": slowest(step), "bytes": (sent[-1] - sent[0]) // steps}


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
    parser.add_argument("what", type=json.loads)
    options = parser.parse_args()
    be_a_rank(options.rank_of, partial(time_all, *options.what), TIMEOUT)
