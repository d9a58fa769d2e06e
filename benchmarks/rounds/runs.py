"""What one rank of `benchmarks.rounds` does: rounds of every kind, beside a bare all-reduce."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

from benchmarks.common.measuring import medians
from consensus_opt import ConsensusOptimizer, Method, dppf, gossip_sgd, local_sgd
from consensus_opt.integrations.torch_distributed import TorchTransport

METHODS: dict[str, Method] = {
    "hard averaging": local_sgd(1),
    "one-peer gossip": gossip_sgd("one_peer_exponential"),
    "ring gossip": gossip_sgd("ring"),
    "DPPF": dppf(alpha=0.1, lam=0.5, period=1),
}


@dataclass
class Contender:
    """Something to time, and the bytes of one round by formula; None where it is not ours."""

    run: Callable[[], Any]
    optimizer: ConsensusOptimizer | None = None
    formula: int | None = None


def resnet50_shapes() -> list[tuple[int, ...]]:
    """Shapes of the 161 parameters of torchvision's ResNet-50: 25,557,032 values."""
    shapes: list[tuple[int, ...]] = [(64, 3, 7, 7), (64,), (64,)]
    wide = 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            for shape in ((width, wide, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1)):
                shapes += [shape, shape[:1], shape[:1]]
            if block == 0:
                shapes += [(4 * width, wide, 1, 1), (4 * width,), (4 * width,)]
            wide = 4 * width
    return [*shapes, (1000, 2048), (1000,)]


def make_parameters() -> list[nn.Parameter]:
    """One model's worth of parameters, with memory that has been touched."""
    return [nn.Parameter(torch.randn(shape)) for shape in resnet50_shapes()]


def formula(name: str, size: int, values: int) -> int:
    """Return the payload bytes that a rank sends in a round."""
    model = 4 * values
    neighbours = {"one-peer gossip": 1, "ring gossip": min(2, size - 1)}
    return neighbours[name] * model if name in neighbours else 2 * (size - 1) * model // size


def contenders(values: int) -> dict[str, Contender]:
    """Return everything that is compared, by name, the bare all-reduce first."""
    size = dist.get_world_size()
    flat = torch.randn(values)
    averager = PeriodicModelAverager(period=1)
    theirs = make_parameters()
    for parameter in theirs:  # it averages parameters that have a gradient
        parameter.grad = torch.zeros(1).expand_as(parameter)
    found = {
        "bare all-reduce": Contender(lambda: dist.all_reduce(flat)),
        "torch PeriodicModelAverager": Contender(lambda: averager.average_parameters(theirs)),
    }
    for name, method in METHODS.items():
        # Without gradients the inner step does nothing, so that the round is all there is.
        parameters = make_parameters()
        optimizer = ConsensusOptimizer(torch.optim.SGD(parameters, lr=0.1), method)
        with torch.no_grad():  # as replicas do: those that never part are looked at in each round
            parameters[0].add_(dist.get_rank())
        found[name] = Contender(optimizer.step, optimizer, formula(name, size, values))
    return found


def peak_growth(run: Callable[[], Any]) -> int:
    """Return by how many bytes the peak of this process's memory rises above what it has now.

    Once a process uses a GPU, the GPU's memory counts.
    """
    if torch.cuda.is_initialized():
        torch.cuda.reset_peak_memory_stats()
        allocated = torch.cuda.memory_allocated()
        run()
        return torch.cuda.max_memory_allocated() - allocated
    Path("/proc/self/clear_refs").write_text("5")  # reset the peak
    before = _status("VmRSS")
    run()
    return max(0, _status("VmHWM") - before)


def _status(key: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith(key))


def measure(repetitions: int, device: torch.device | str = "cpu") -> dict[str, Any]:
    """Time all contenders, interleaved; a collective call."""
    values = sum(torch.Size(shape).numel() for shape in resnet50_shapes())
    with torch.device(device):
        everyone = contenders(values)
    memory: dict[str, int] = {}
    for name, contender in everyone.items():
        optimizer = contender.optimizer
        if optimizer is None:  # what it takes the first time
            contender.run()
        dist.barrier()
        memory[name] = peak_growth(contender.run)
    actions = {name: contender.run for name, contender in everyone.items()}
    seconds = medians(TorchTransport(), actions, repetitions)
    return {
        name: {
            "seconds": seconds[name],
            "ratio": seconds[name] / seconds["bare all-reduce"],
            "bytes": _bytes_of_round(contender),
            "formula": contender.formula,
            "memory": memory[name] / (4 * values),
        }
        for name, contender in everyone.items()
    }


def _bytes_of_round(contender: Contender) -> int | None:
    optimizer = contender.optimizer
    return None if optimizer is None else optimizer.bytes_sent // optimizer.rounds
