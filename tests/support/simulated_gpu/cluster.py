"""Training on the simulated GPU: links with latency, and NCCL's streams."""

import os
import warnings
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.testing._internal.distributed.fake_pg import _create_fake_pg

from benchmarks.common.shapes import Shapes
from benchmarks.common.shapes import resnet50 as resnet50
from consensus_opt.backends import process_groups
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.transports import HierarchicalTransport, Pending
from consensus_opt.transports.transport import Then
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU
from tests.support.simulated_gpu.streams import Stream

NVLINK = 100e9
PCIE = 7.2e9
NETWORK = 2.5e9 / 8
"""Bytes/s of a GPU inside a node, and of a whole node to the others."""
LATENCY = 0.05
"""Seconds that a message takes between nodes, beside its bytes."""


def join_fake_job(nodes: int, backend: str) -> None:
    """Be rank 3 of nodes with 8 ranks, over torch's fake process group: peers echo this rank."""
    dist.init_process_group(backend, rank=3, world_size=8 * nodes, store=dist.HashStore())
    vars(process_groups)["_barrier"] = lambda *_: None  # no other rank will arrive


class Cluster:
    """One rank's view of nodes with 8 GPUs; ``bandwidth`` is that of a node to the others.

    NCCL's calls follow ``NCCL_LAUNCH_ORDER_IMPLICIT=1`` with CUDA 12.3 or newer: a kernel of any
    communicator starts only after the previously queued one has started. It ends when the peer's
    data have arrived, and only then the next kernel of the same communicator begins.
    """

    def __init__(
        self,
        gpu: SimulatedGPU,
        nodes: int = 2,
        backend: str = "like_nccl",
        bandwidth: float = NETWORK,
    ) -> None:
        self.gpu = gpu
        self.bandwidth = bandwidth
        self._last_start = 0.0
        self._communicators: dict[Any, tuple[Stream, float, float]] = {}
        self._held: dict[Stream, list[Tensor]] = {}
        self._has_nccl = "nccl" in backend
        os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] = "1"
        dist.Backend.register_backend(backend, _create_fake_pg, extended_api=True, devices=["cuda"])
        join_fake_job(nodes, f"cpu:fake,cuda:{backend}")
        gathers = "all_gather_single", "all_gather_into_tensor"
        for name in "all_reduce", "broadcast", *filter(partial(hasattr, dist), gathers):
            setattr(dist, name, partial(self._collective, name, getattr(dist, name)))
        vars(dist)["batch_isend_irecv"] = self._batch
        _echo_on_host()
        vars(dist)["all_to_all"] = self._all_to_all

    def transports(self) -> tuple[TorchTransport, TorchTransport]:
        """Return the transports inside a node and across, as ``replica_size=8`` creates them."""
        inside, across = (TorchTransport(g, 60) for g in process_groups.of_replica(8, 60))
        speed = self.bandwidth / 8
        self.set_speed(inside, NVLINK)
        self.set_speed(across, speed, LATENCY)
        time_host_messages(self.gpu, inside, 0.0)
        time_host_messages(self.gpu, across, LATENCY, speed)
        return inside, across

    def by_node(self) -> HierarchicalTransport:
        return HierarchicalTransport(*self.transports())

    def set_speed(self, transport: TorchTransport, speed: float, latency: float = 0.0) -> None:
        self._communicators[transport._group] = Stream(self.gpu), speed, latency

    def nccl(self, stream: Stream, seconds: float, reads: Any = (), writes: Any = ()) -> Any:
        """Queue a kernel of NCCL, and return its ``Work``.

        As in torch, its tensors are held until ``wait()``, which blocks no host, and no longer. If
        nobody waits, torch's watchdog holds them until the kernel has ended.
        """
        gpu = self.gpu
        stream.wait_stream(gpu.current_stream(DEVICE))
        stream.time = max(stream.time, gpu.host.time, self._last_start)
        self._last_start = stream.time
        gpu.run(seconds, reads, writes, stream)
        end = stream.record_event()
        self._held[end] = [*reads, *writes]

        def wait() -> None:
            gpu.current_stream(DEVICE).wait_event(end)
            self._held.pop(end, None)

        return SimpleNamespace(wait=wait)

    def _call(
        self, group: Any, size: float, hops: int, reads: list[Tensor], writes: list[Tensor]
    ) -> Any:
        stream, speed, latency = self._communicators[group]
        self.gpu.count("NCCL call" if self._has_nccl else "gloo call")
        if any(tensor.data_ptr() % 16 for tensor in (*reads, *writes)):
            self.gpu.count("unaligned message")
        return self.nccl(stream, size / speed + hops * latency, reads, writes)

    def _collective(self, name: str, real: Any, tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        if tensor.is_cpu:
            return real(tensor, *args, **kwargs)
        group = kwargs["group"]
        hops = (group.size() - 1) * (2 if name == "all_reduce" else 1)  # of a ring
        share = 1.0 if name == "broadcast" else hops / group.size()
        if "gather" in name:
            assert tensor.numel() == group.size() * args[0].numel()
        work = self._call(group, share * tensor.nbytes, hops, [], [tensor])
        return work if kwargs.get("async_op") else work.wait()

    def _batch(self, operations: list[Any]) -> list[Any]:
        sent = [each.tensor for each in operations if each.op is dist.isend]
        received = [each.tensor for each in operations if each.op is dist.irecv]
        assert self._has_nccl, "gloo sends no GPU tensors"
        group = operations[0].group
        for tensor in *sent, *received:  # torch does so for these calls, and for no collective
            tensor.record_stream(self._communicators[group][0])
        return [self._call(group, sum(t.nbytes for t in sent), 1, sent, received)]

    def _all_to_all(self, received: Any, sent: Any, group: Any, async_op: bool) -> Any:
        assert self._has_nccl, "gloo has no all-to-all of lists"
        assert async_op
        self.gpu.count("all-to-all")
        assert len(received) == len(sent) == group.size()
        assert all(each.is_cuda and each.is_contiguous() for each in (*received, *sent))
        sent = [tensor for tensor in sent if tensor.numel()]
        received = [tensor for tensor in received if tensor.numel()]
        return self._call(group, sum(t.nbytes for t in sent), 1, sent, received)


def _echo_on_host() -> None:
    """Answer each receive with the send that has its position, or else with zeros."""
    group: Any = dist.ProcessGroup
    targets = deque[Tensor]()
    real_post = TorchTransport.post
    done = SimpleNamespace(wait=lambda *_: None, is_completed=lambda: True)

    def recv(_: Any, tensors: list[Tensor], *__: Any) -> Any:
        targets.append(tensors[0].zero_())
        return done

    def send(_: Any, tensors: list[Tensor], *__: Any) -> Any:
        assert tensors[0].is_cpu, "gloo sends no GPU tensors"
        if targets:
            target = targets.popleft()
            if target.shape == tensors[0].shape:
                target.copy_(tensors[0])
        return done

    def post(*arguments: Any) -> Pending:
        targets.clear()
        return real_post(*arguments)

    group.recv = recv
    group.send = send
    TorchTransport.post = post


def time_host_messages(
    gpu: SimulatedGPU, transport: Any, latency: float, speed: float | None = None, like: str = ""
) -> None:
    """Let a transport's gathers take ``latency``, and what it stages pass a link of this speed.

    Over gloo, the latencies of messages in flight overlap. ``like`` "horovod" or "mpi", each
    operation begins when the one before has ended; under MPI not before the host waits for one.
    """
    start_gather = type(transport).start_gather
    post = type(transport).post
    link = SimpleNamespace(free_at=0.0, queued=[], busy=[])
    is_serial = like in ("horovod", "mpi")

    def move() -> None:
        for message in link.queued:
            ready = max(link.free_at * is_serial, gpu.host.time) + latency
            message.arrival = _occupy(link.busy, ready, message.seconds)
            link.free_at = message.arrival
        link.queued.clear()

    def block(message: Any) -> None:
        move()
        gpu.count("blocking message")
        gpu.host.time = max(gpu.host.time, message.arrival)

    def send(pending: Pending, seconds: float, is_queued: bool) -> Pending:
        message = SimpleNamespace(seconds=seconds, arrival=gpu.host.time + latency + seconds)
        link.queued += [message] * is_queued
        if like != "mpi":
            move()
        return Then(SimpleNamespace(wait=partial(block, message)), pending.wait)

    def timed_gather(values: Tensor, out: Tensor) -> Pending:
        if speed is not None and not transport.waits_on_device:
            gpu.run(0.0)  # Horovod with NCCL first counts its ranks on the GPU
        return send(start_gather(transport, values, out), 0.0, is_serial)

    def timed_post(sends: Any, receives: Any) -> Any:
        pending = post(transport, sends, receives)
        if transport.waits_on_device and not any(transport._needs_host(t) for _, t in sends):
            return pending
        gpu.check_downloads(gpu.host.downloads)
        return send(pending, sum(len(t) for _, t in sends) / speed, True)

    transport.start_gather = timed_gather
    if speed is not None:
        transport.post = timed_post


def _occupy(busy: list[tuple[float, float]], ready: float, seconds: float) -> float:
    """Take so many free seconds of a link from ``ready`` on, and return when they end.

    Threads do not run in the order of their simulated times, so a message may fill earlier gaps.
    """
    now = ready
    for start, stop in sorted(busy):
        if start >= now + seconds:
            break
        seconds = seconds - max(0.0, start - now)
        now = max(now, stop)
    busy.append((ready, now + seconds))
    return now + seconds


def model_and_optimizer(
    gpu: SimulatedGPU, shapes: Shapes, kind: Any = torch.optim.AdamW, dtype: Any = None
) -> Any:
    """Return parameters on the GPU, and an optimizer whose update is one kernel."""
    warnings.filterwarnings("ignore", "(?s).*(same|identical) parameters")  # all values are equal
    model = nn.ParameterList(torch.empty(shape, dtype=dtype, device=DEVICE) for shape in shapes)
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
    logs = []
    ends = []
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
