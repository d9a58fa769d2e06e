"""What one rank of `benchmarks.rounds` does: rounds of every kind, beside a bare all-reduce."""

import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.nn.parallel import DistributedDataParallel

import consensus_opt
from benchmarks.common.measuring import Action, medians
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.integrations.torch_distributed import TorchTransport

Shapes = Sequence[tuple[int, ...]]
BACKGROUND = "controlled_streaming(), in the background"
WAITING = "controlled_streaming(), waiting"
STREAMED = {
    BACKGROUND: ("controlled_streaming", {"share": 0.25, "delay": 1}),
    WAITING: ("controlled_streaming", {"share": 2}),
    "streaming()": ("streaming", {}),
}
"""The shares that control usually chooses with Adam and with SGD; fixed, so that timings repeat.

With ``delay=1`` no message is still in flight when a timing ends.
"""
QUANTIZED = "quantized_gradients()"
WITH_UPDATE = *STREAMED, QUANTIZED
"""The methods whose steps have gradients."""
RECIPES = STREAMED | {
    QUANTIZED: ("quantized_gradients", {}),
    "hard averaging": ("local_sgd", {"period": 1}),
    "one-peer gossip": ("gossip_sgd", {"topology": "one_peer_exponential"}),
    "ring gossip": ("gossip_sgd", {"topology": "ring"}),
    "DPPF": ("dppf", {"alpha": 0.1, "lam": 0.5, "period": 1}),
}
"""The function and the arguments of each method that is timed; all have a round in every step."""
WARM_UP = 3
"""Steps until a streamed method has its buffers, and sends its whole share."""


class Summed(nn.Module):
    """A model whose backward pass adds 1 to each gradient, and needs no memory for that."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        super().__init__()
        self.weights = nn.ParameterList(parameters)

    def forward(self) -> torch.Tensor:
        """Return a loss."""
        return sum(weight.sum() for weight in self.weights)


def methods(package: Any = consensus_opt, only: str = "") -> dict[str, Any]:
    """Return the methods that a version of the package has, if their names contain ``only``."""
    return {
        name: getattr(package, recipe)(**arguments)
        for name, (recipe, arguments) in RECIPES.items()
        if only in name and hasattr(package, recipe)
    }


def make_parameters(shapes: Shapes, with_gradients: bool = False) -> list[nn.Parameter]:
    """One model's worth of parameters, with memory that has been touched; each rank's differ.

    The ranks' gradients are equal, or streaming would fall back as if their data differed.
    """
    torch.manual_seed(dist.get_rank())
    common = torch.Generator().manual_seed(0)
    parameters = [nn.Parameter(torch.randn(shape)) for shape in shapes]
    for parameter in parameters if with_gradients else ():
        parameter.grad = torch.randn(parameter.shape, generator=common)
    return parameters


def formula(name: str, size: int, shapes: Shapes) -> float:
    """Return the payload bytes that a rank sends in a step."""
    values = sum(map(math.prod, shapes))
    if name == QUANTIZED:  # each owner's slice has a shift of 4 bits for each column in it
        owners = size if size > 2 else 1
        gradients = [Gradient.of("", torch.empty(shape, device="meta")) for shape in shapes]
        values += sum(min(each.size, owners * each.columns) for each in gradients)
    bytes_per_value = {BACKGROUND: 0.25 * 34 / 256, WAITING: 2 * 34 / 256, "streaming()": 1}
    bytes_per_value[QUANTIZED] = 34 / 64
    messages = {"one-peer gossip": 1, "ring gossip": min(2, size - 1)}
    return values * bytes_per_value.get(name, 4) * messages.get(name, 2 * (size - 1) / size)


def wrap(parameters: list[nn.Parameter], method: Any, package: Any = consensus_opt) -> Any:
    """Return an optimizer around plain SGD; without gradients its step is only a round."""
    inner = torch.optim.SGD(parameters, lr=1e-3)
    if _quantizes(method):
        ddp = DistributedDataParallel(Summed(parameters))
        return package.ConsensusOptimizer(inner, method, model=ddp)
    optimizer = package.ConsensusOptimizer(inner, method)
    if parameters[0].grad is None:
        with torch.no_grad():  # replicas that never differ are compared in each round
            parameters[0].add_(dist.get_rank())
    return optimizer


def _quantizes(method: Any) -> bool:
    """Tell whether a method sends in the backward pass; those of earlier commits lack the field."""
    return bool(getattr(method, "gradient_bits", None))


def take_steps(optimizer: Any, steps: int = 1) -> None:
    """Step, and wait for the round in the background, or it would run in another one's time."""
    for _ in range(steps):
        if _quantizes(optimizer.method):
            optimizer.models[0]().backward()
        optimizer.step()
        optimizer.connect()


def baselines(shapes: Shapes) -> dict[str, Action]:
    """Return what torch has for a round, and the update and backward pass that steps include."""
    theirs = make_parameters(shapes, with_gradients=True)
    flat = torch.randn(sum(each.numel() for each in theirs))
    ddp = DistributedDataParallel(Summed(make_parameters(shapes, with_gradients=True)))
    return {
        "bare all-reduce": partial(dist.all_reduce, flat),
        "torch PeriodicModelAverager": partial(PeriodicModelAverager(1).average_parameters, theirs),
        "SGD's update alone": torch.optim.SGD(theirs, lr=1e-3).step,
        "DDP's backward pass alone": lambda: ddp().backward(),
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


def measure(
    shapes: Shapes, repetitions: int, only: str = "", device: torch.device | str = "cpu"
) -> dict[str, Any]:
    """Time all contenders, interleaved; a collective call."""
    values = sum(torch.Size(shape).numel() for shape in shapes)
    with torch.device(device):
        theirs = baselines(shapes)
        ours = {
            name: wrap(make_parameters(shapes, name in WITH_UPDATE), method)
            for name, method in methods(only=only).items()
        }
    for action in theirs.values():  # what torch allocates once is not counted
        action()
    first = {name: partial(take_steps, optimizer, WARM_UP) for name, optimizer in ours.items()}
    memory = {name: peak_growth(action) for name, action in (first | theirs).items()}
    before = {name: optimizer.bytes_sent for name, optimizer in ours.items()}
    actions = {name: partial(take_steps, optimizer) for name, optimizer in ours.items()} | theirs
    seconds = medians(TorchTransport(), actions, repetitions)
    return {
        name: {
            "seconds": seconds[name],
            "ratio": seconds[name] / seconds["bare all-reduce"],
            "bytes": (ours[name].bytes_sent - before[name]) / repetitions if name in ours else None,
            "formula": formula(name, dist.get_world_size(), shapes) if name in ours else None,
            "memory": memory[name] / (4 * values),
        }
        for name in actions
    }
