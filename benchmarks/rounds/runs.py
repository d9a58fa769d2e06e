"""What one rank of `benchmarks.rounds` does: rounds of every kind, beside a bare all-reduce."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

import consensus_opt
from benchmarks.common.measuring import medians
from consensus_opt.integrations.torch_distributed import TorchTransport


def methods(package: Any = consensus_opt) -> dict[str, Any]:
    """Return the methods that are timed, each with a round in every step."""
    return {
        "hard averaging": package.local_sgd(1),
        "one-peer gossip": package.gossip_sgd("one_peer_exponential"),
        "ring gossip": package.gossip_sgd("ring"),
        "DPPF": package.dppf(alpha=0.1, lam=0.5, period=1),
    }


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


def wrap(parameters: list[nn.Parameter], method: Any, package: Any = consensus_opt) -> Any:
    """Return an optimizer whose step is only a round: without gradients, SGD does nothing."""
    optimizer = package.ConsensusOptimizer(torch.optim.SGD(parameters, lr=0.1), method)
    with torch.no_grad():  # replicas that never differ are compared in each round
        parameters[0].add_(dist.get_rank())
    return optimizer


def baselines(values: int) -> dict[str, Callable[[], Any]]:
    """Return what torch has for a round."""
    flat, theirs = torch.randn(values), make_parameters()
    averager = PeriodicModelAverager(period=1)
    for parameter in theirs:  # it averages parameters that have a gradient
        parameter.grad = torch.zeros(1).expand_as(parameter)
    return {
        "bare all-reduce": lambda: dist.all_reduce(flat),
        "torch PeriodicModelAverager": lambda: averager.average_parameters(theirs),
    }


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
        actions = baselines(values)
        ours = {name: wrap(make_parameters(), method) for name, method in methods().items()}
    for action in actions.values():  # what torch allocates once is not counted
        action()
    actions |= {name: optimizer.step for name, optimizer in ours.items()}
    memory = {name: peak_growth(action) for name, action in actions.items()}
    seconds = medians(TorchTransport(), actions, repetitions)
    return {
        name: {
            "seconds": seconds[name],
            "ratio": seconds[name] / seconds["bare all-reduce"],
            "bytes": ours[name].bytes_sent // ours[name].rounds if name in ours else None,
            "formula": formula(name, dist.get_world_size(), values) if name in ours else None,
            "memory": memory[name] / (4 * values),
        }
        for name in actions
    }
