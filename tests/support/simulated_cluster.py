"""Training on the simulated GPU: links, NCCL's streams, and the shapes of real models."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.testing._internal.distributed.fake_pg import _create_fake_pg

from consensus_opt.backends import process_groups
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.transports import HierarchicalTransport, Pending
from consensus_opt.transports.transport import Then
from tests.support.simulated_gpu import DEVICE, Event, SimulatedGPU, Stream

Shapes = list[tuple[int, ...]]
NVLINK, PCIE, NETWORK = 100e9, 7.2e9, 2.5e9 / 8
"""Bytes/s of a GPU inside a node, and of a whole node to the others."""
LATENCY = 0.05
"""Seconds of a message on the host between nodes."""


def resnet50() -> Shapes:
    def convolution(outputs: int, inputs: int, kernel: int) -> Shapes:
        return [(outputs, inputs, kernel, kernel), (outputs,), (outputs,)]

    shapes, inputs = convolution(64, 3, 7), 64
    for width in [64] * 3 + [128] * 4 + [256] * 6 + [512] * 3:
        shapes += convolution(width, inputs, 1) + convolution(width, width, 3)
        shapes += convolution(4 * width, width, 1)
        shapes += convolution(4 * width, inputs, 1) if inputs != 4 * width else []
        inputs = 4 * width
    return [*shapes, (1000, inputs), (1000,)]


def gpt2() -> Shapes:
    norm: Shapes = [(768,), (768,)]
    linears = [(768, 2304), (768, 768), (768, 3072), (3072, 768)]
    layer = [shape for matrix in linears for shape in (matrix, matrix[1:])] + 2 * norm
    return [(50257, 768), (1024, 768), *12 * layer, *norm]


class Cluster:
    """One rank's view of nodes with 8 GPUs, over torch's fake process group: peers echo it.

    NCCL's calls follow ``NCCL_LAUNCH_ORDER_IMPLICIT=1`` with CUDA 12.3 or newer: a kernel of any
    communicator starts only after the previously queued one has started.
    """

    def __init__(self, gpu: SimulatedGPU, nodes: int = 2, backend: str = "like_nccl") -> None:
        self.gpu, self._last_start = gpu, 0.0
        self._communicators: dict[Any, tuple[Stream, float]] = {}
        self._has_nccl = "nccl" in backend
        dist.Backend.register_backend(backend, _create_fake_pg, extended_api=True, devices=["cuda"])
        options: dict[str, Any] = {"rank": 3, "world_size": 8 * nodes, "store": dist.HashStore()}
        dist.init_process_group(f"cpu:fake,cuda:{backend}", **options)
        vars(process_groups)["_barrier"] = lambda *_: None  # no other rank will arrive
        gathers = "all_gather_single", "all_gather_into_tensor"
        for name in "all_reduce", "broadcast", *filter(partial(hasattr, dist), gathers):
            setattr(dist, name, partial(self._collective, name, getattr(dist, name)))
        vars(dist)["batch_isend_irecv"] = partial(self._batch, dist.batch_isend_irecv)

    def transports(self) -> tuple[TorchTransport, TorchTransport]:
        """Return the transports inside a node and across, as ``replica_size=8`` creates them."""
        inside, across = (TorchTransport(g, 60) for g in process_groups.of_replica(8, 60))
        self.set_speed(inside, NVLINK)
        self.set_speed(across, NETWORK / 8)
        time_host_messages(self.gpu, inside, 0.0)
        time_host_messages(self.gpu, across, LATENCY, None if self._has_nccl else NETWORK / 8)
        return inside, across

    def by_node(self) -> HierarchicalTransport:
        return HierarchicalTransport(*self.transports())

    def set_speed(self, transport: TorchTransport, speed: float) -> None:
        self._communicators[transport._group] = Stream(self.gpu), speed

    def nccl(self, stream: Stream, seconds: float, reads: Any = (), writes: Any = ()) -> Any:
        """Queue a kernel of NCCL, and return its ``Work``."""
        gpu = self.gpu
        stream.wait_stream(gpu.current_stream(DEVICE))
        stream.time = self._last_start = max(stream.time, gpu.host.time, self._last_start)
        gpu.run(seconds, reads, writes, stream)
        end: Event = stream.record_event()
        return SimpleNamespace(wait=lambda: gpu.current_stream(DEVICE).wait_event(end))

    def _call(self, group: Any, size: float, reads: list[Tensor], writes: list[Tensor]) -> Any:
        stream, speed = self._communicators[group]
        self.gpu.count("NCCL call" if self._has_nccl else "gloo call")
        if any(tensor.data_ptr() % 16 for tensor in (*reads, *writes)):
            self.gpu.count("unaligned message")
        return self.nccl(stream, size / speed, reads, writes)

    def _collective(self, name: str, real: Any, tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        if tensor.is_cpu:
            return real(tensor, *args, **kwargs)
        group = kwargs["group"]
        others = 1 - 1 / group.size()
        share = {"all_reduce": 2 * others, "broadcast": 1.0}.get(name, others)
        if "gather" in name:
            assert tensor.numel() == group.size() * args[0].numel()
        work = self._call(group, share * tensor.nbytes, [], [tensor])
        return work if kwargs.get("async_op") else work.wait()

    def _batch(self, real: Any, operations: list[Any]) -> list[Any]:
        sent = [each.tensor for each in operations if each.op is dist.isend]
        received = [each.tensor for each in operations if each.op is dist.irecv]
        if operations[0].tensor.is_cpu:
            for target, source in zip(received, sent, strict=True):
                target.copy_(source) if target.shape == source.shape else target.zero_()
            return list(real(operations))
        assert self._has_nccl, "gloo sends no GPU tensors"
        return [self._call(operations[0].group, sum(t.nbytes for t in sent), sent, received)]


def time_host_messages(
    gpu: SimulatedGPU, transport: Any, latency: float, speed: float | None = None
) -> None:
    """Let a transport's gathers take ``latency``, and its payload pass a link of this speed."""
    start_gather, post = transport.start_gather, transport.post
    link = SimpleNamespace(free_at=0.0)

    def block_until(time: float) -> None:
        gpu.count("blocking message")
        gpu.host.time = max(gpu.host.time, time)

    def arriving(time: float, pending: Pending) -> Pending:
        return Then(SimpleNamespace(wait=partial(block_until, time)), pending.wait)

    def timed_gather(values: Tensor, out: Tensor) -> Pending:
        if speed is not None:  # Horovod with NCCL first counts its ranks on the GPU
            gpu.run(0.0)
        return arriving(gpu.host.time + latency, start_gather(values, out))

    def timed_post(sends: Any, receives: Any) -> Any:
        pending = post(sends, receives)
        gpu.check_downloads(gpu.host.downloads)
        link.free_at = max(link.free_at, gpu.host.time) + sum(len(t) for _, t in sends) / speed
        return arriving(link.free_at, pending)

    transport.start_gather = timed_gather
    transport.post = post if speed is None else timed_post


def model_and_optimizer(gpu: SimulatedGPU, shapes: Shapes, kind: Any = torch.optim.AdamW) -> Any:
    """Return parameters on the GPU, and an optimizer whose update is one kernel."""
    warnings.filterwarnings("ignore", "(?s).*(same|identical) parameters")  # all values are equal
    model = nn.ParameterList(torch.empty(shape, device=DEVICE) for shape in shapes)
    optimizer = kind(model.parameters(), lr=0.01)
    optimizer.step = lambda: gpu.run(0.0, writes=model)
    return model, optimizer


@dataclass
class Steps:
    """The mean seconds of some steps, what each one did, and the faults of the whole process."""

    seconds: float
    logs: list[Counter[tuple[str, str, str]]]
    races: set[str]
    selected: set[int]

    def most(self, kind: str, thread: str | None = None) -> int:
        """Return the largest count in a step, by default of all threads."""
        return max(self.counts(kind, thread))

    def counts(self, kind: str, thread: str | None = None) -> list[int]:
        return [
            sum(n for (t, k, _), n in log.items() if k == kind and thread in (t, None))
            for log in self.logs
        ]


def train(
    gpu: SimulatedGPU,
    passes: Callable[[], None],
    optimizers: Sequence[Any],
    warm_up: int = 3,
    steps: int = 2,
) -> Steps:
    """Take steps; ``passes`` queues forward and backward."""
    logs, ends = [], []
    for _ in range(warm_up + steps):
        gpu.log.clear()
        passes()
        for optimizer in optimizers:
            optimizer.step()
        logs.append(gpu.log.copy())
        ends.append(gpu.compute_stream.time)
    for optimizer in optimizers:
        (optimizer.transport.drain or list)()
    seconds = (ends[-1] - ends[warm_up - 1]) / steps
    return Steps(seconds, logs[warm_up:], set(gpu.races), gpu.selected)
