"""What a method adds to a step of one GPU, if the link takes no time.

The process is one of two workers. The other one is a mirror, which answers each message with a copy
that NCCL makes. So all work of a worker is real, and no second process shares the GPU. The data are
noise, from which control could not choose ranks, so `share=` fixes them.
"""

import gc
import time
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import cycle
from statistics import median
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.profiler import ProfilerActivity, profile

import consensus_opt as co
from benchmarks.common.report import markdown
from benchmarks.gpu.models import SMALL_TASKS, TASKS, Task, loss_of
from consensus_opt.backends.base import BackendTransport
from consensus_opt.gradient_sync.low_rank.control import Reading
from consensus_opt.gradient_sync.routes.ddp import DDPRoute
from consensus_opt.transports.point_to_point import Message
from consensus_opt.transports.transport import Done, Pending

PLAIN = "DDP"
METHODS = {
    PLAIN: None,
    "quantized_gradients()": co.quantized_gradients(),
    "low_rank_gradients(share=1/16)": co.low_rank_gradients(share=1 / 16),
    "low_rank_gradients(share=1/4)": co.low_rank_gradients(share=1 / 4),
}
_BATCHES = 4
Findings = dict[str, Any]


class Mirror(BackendTransport):
    """Connects a worker to one that does exactly the same."""

    rank, size, starts_in_thread = 0, 2, False

    def __init__(self, device: torch.device) -> None:
        super().__init__(60.0, 32 << 20)
        self._device = device
        self.group = dist.group.WORLD
        self.backend = dist.get_backend()
        self.waits_on_device = device.type == "cuda"

    def duplicate(self) -> Mirror:
        return Mirror(self._device)

    def start_sum(self, flat: Tensor) -> Pending:
        flat.mul_(self.size)
        return Done()

    def start_gather(self, values: Tensor, out: Tensor) -> Pending:
        out[:] = values
        return Done()

    def start_all_to_all(self, sends: Sequence[Tensor], receives: Sequence[Tensor]) -> Pending:
        if sends[1].is_cuda:
            return dist.all_to_all([receives[1]], [sends[1]], async_op=True)
        return super().start_all_to_all(sends, receives)

    def _start_broadcast(self, data: Tensor, source: int) -> Pending:
        return Done()

    def _post(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        for (_, sent), (_, received) in zip(sends, receives, strict=True):
            received.copy_(sent)
        return Done()

    def _needs_host(self, tensor: Tensor) -> bool:
        return False


@contextmanager
def beside_a_mirror(device: torch.device) -> Iterator[None]:
    """Start a process group of one rank, whose DDP passes for one of two."""
    backend = "nccl" if device.type == "cuda" else "gloo"
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    torch.backends.cudnn.benchmark = True
    with patch.object(DDPRoute, "_check"), patch.object(Reading, "obstacle", None):
        yield
    dist.destroy_process_group()


def stepper(task: Task, method: co.Method | None, device: torch.device) -> Callable[[], None]:
    """Return a training step under DDP."""
    torch.manual_seed(0)
    with device:
        model = DistributedDataParallel(task.model())
        batches = cycle([task.batch() for _ in range(_BATCHES)])
    optimizer = task.optimizer(model.parameters())
    if method is not None:
        optimizer = co.ConsensusOptimizer(optimizer, method, model=model, transport=Mirror(device))

    def step() -> None:
        optimizer.zero_grad()
        loss_of(model, *next(batches)).backward()
        optimizer.step()

    return step


def synchronizations(action: Callable[[], Any]) -> int:
    """Return how often torch warns that the host waits for the GPU."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        action()
        torch.cuda.set_sync_debug_mode("default")
    return sum("called a synchronizing" in str(warning.message) for warning in caught)


def kernels_of(step: Callable[[], None]) -> tuple[Counter[str], Counter[str]]:
    """Return by name how many kernels and copies a step runs on the GPU, and their microseconds."""
    with profile(activities=[ProfilerActivity.CUDA]) as recorded:
        step()
        torch.cuda.synchronize()
    events = [each for each in recorded.key_averages() if each.device_time_total]
    counts = Counter({each.key: each.count for each in events})
    return counts, Counter({each.key: each.device_time_total for each in events})


def _seconds(step: Callable[[], None], count: int, device: torch.device) -> tuple[float, float]:
    """Return for a step the time until it has been launched, and until it has ended."""
    wait = torch.get_device_module(device).synchronize
    wait()
    begun = time.perf_counter()
    for _ in range(count):
        step()
    launched = time.perf_counter()
    wait()
    return (launched - begun) / count, (time.perf_counter() - begun) / count


def measure(task: Task, method: co.Method | None, device: torch.device) -> Findings:
    """Return the mean time of successive steps, and what single steps launch and allocate."""
    step = stepper(task, method, device)
    _seconds(step, task.warm_up, device)
    if device.type == "cpu":
        return {"seconds": _seconds(step, task.steps, device)[1]}
    torch.cuda.reset_peak_memory_stats()
    found = {"seconds": _seconds(step, task.steps, device)[1]}
    found["bytes"] = torch.cuda.max_memory_allocated()
    found["launches"] = kernels_of(step)[0].total()
    found["waits"] = synchronizations(step)
    found["host seconds"] = median(_seconds(step, 1, device)[0] for _ in range(3))
    return found


def measure_all(device: torch.device) -> Findings:
    """Measure each method on each model."""
    found: Findings = {}
    with beside_a_mirror(device):
        for name, task in (TASKS if device.type == "cuda" else SMALL_TASKS).items():
            with torch.device("meta"):
                found[name] = {"parameters": sum(p.numel() for p in task.model().parameters())}
            for title, method in METHODS.items():
                found[name][title] = measure(task, method, device)
                gc.collect()  # hooks hold a training in cycles
    return found


def table(found: Findings) -> str:
    """Return a Markdown table of what `measure_all` has found on a GPU."""
    headings = [
        "model",
        "method",
        "step",
        "over DDP",
        "launches",
        "host",
        "waits",
        "further memory",
    ]
    rows = []
    for name in filter(found.__contains__, TASKS):
        plain, copy = found[name][PLAIN], 4 * found[name]["parameters"]
        for title in METHODS:
            own = found[name][title]
            cells = [f"{1000 * own['seconds']:.1f} ms", f"{own['seconds'] / plain['seconds']:.3f}"]
            if "launches" in own:
                cells += [f"{own['launches']:,}", f"{1000 * own['host seconds']:.0f} ms"]
                cells += [str(own["waits"]), f"{(own['bytes'] - plain['bytes']) / copy:.1f}"]
            row = [name, title if title == PLAIN else f"`{title}`", *cells]
            rows.append(row + [""] * (len(headings) - len(row)))
    return markdown(headings, rows)
