"""Steps of the package and of each launcher's all-reduce, as one rank on the simulated GPU."""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.common.shapes import values
from benchmarks.common.store import Run
from benchmarks.simulated_gpu.cluster import (
    Cluster,
    model_and_optimizer,
    time_host_messages,
    train,
)
from benchmarks.simulated_gpu.device import HOST_COPY_SPEED, SimulatedGPU
from benchmarks.step_cost.models import Model
from consensus_opt import ConsensusOptimizer, Method
from consensus_opt.backends.gradients.buckets import PredictedBucket, fill
from consensus_opt.cli import cluster
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import BUCKET_VALUES, Gradient, bucket_values
from consensus_opt.gradient_sync.stages import Stages
from consensus_opt.transports import HierarchicalTransport

LAUNCHING = 0.5
"""The share of the passes' time that the script's host needs to launch them."""
WARM_UP, STEPS = 4, 4

HostTimes = Mapping[str, Sequence[float]]
"""What `host.measure` returns, and under "quantized" what `host.measure_quantized` does."""
OnBucket = Callable[[PredictedBucket], None]


def _backend(link: cluster.Cluster) -> str:
    """Return what carries one-bit rounds: "nccl", or through the host "gloo", "horovod", "mpi"."""
    if link.engine == "mpi" or link.through_horovod:
        return link.engine
    return "gloo" if link.engine == "horovod" else "nccl"


class Job(Cluster):
    """A model on nodes of 8 GPUs. Each tensor takes an equal share of the backward pass."""

    def __init__(self, model: Model, nodes: int) -> None:
        super().__init__(SimulatedGPU(), nodes)
        self.model = model
        self.gpu.finds_races = False
        self.parameters, _ = model_and_optimizer(self.gpu, model.shapes)
        for parameter in self.parameters:
            parameter.grad = torch.empty_like(parameter)
        self.inside, self.across = self.transports()
        self.inside.bucket_bytes = 4 * BUCKET_VALUES
        self.buckets = self._fill(math.inf)
        self.on_one_node = self._step(self.inside)

    def passes(self, averages_over: Any, host_seconds: float = 0.0) -> None:
        """Queue both passes, with the all-reduce of each bucket; then let the host compute."""

        def all_reduce(flat: Any, _: Any) -> list[Any]:
            started = []
            for part in torch.split(flat, averages_over.bucket_bytes // flat.itemsize):
                pending = averages_over.start_mean(part, part)
                started.append(pending)
            return started

        self._passes(self.buckets, partial(_start, all_reduce), _finish)
        self.gpu.pause(host_seconds)

    def _fill(self, most_values: float) -> list[PredictedBucket]:
        """Return the gradient buckets, in the order of the backward pass."""
        parameters = {p: p for p in [*self.parameters][::-1]}
        return list(map(PredictedBucket, fill(parameters, self.inside.bucket_bytes, most_values)))

    def _passes(
        self, buckets: Sequence[PredictedBucket], start: OnBucket, finish: OnBucket
    ) -> None:
        self._compute(1 / 3)
        for bucket in buckets:
            self._compute(2 / 3 * len(bucket.parameters) / len(self.parameters))
            start(bucket)
        for bucket in buckets:
            finish(bucket)

    def _compute(self, share: float) -> None:
        self.gpu.run(share * self.model.seconds)
        self.gpu.pause(LAUNCHING * share * self.model.seconds)

    def _step(self, averages_over: Any) -> float:
        return train(self.gpu, partial(self.passes, averages_over), [], 1, 1).seconds

    def all_reduce(self, link: cluster.Cluster, width: int) -> float:
        """Return the seconds of a step that all-reduces gradients of so many bytes each."""
        if link.engine == "mpi":  # it blocks, in host memory
            size = width * values(self.model.shapes)
            return self.on_one_node + 2 * size / HOST_COPY_SPEED + link.all_reduce(size)
        self.set_speed(self.across, link.bandwidth * 4 / width, link.latency)
        # Horovod fuses the buckets that are ready, so at best only the last one waits for a cycle.
        return self._step(self.across) + link.cycle

    def _transport(self, uses_nccl: bool) -> Any:
        """Without NCCL between nodes, threads stage the messages, as under Horovod and MPI."""
        inside, across = self.transports()
        if not uses_nccl:
            inside.takes_threads = across.takes_threads = True
            across.waits_on_device = False
            across.duplicate = lambda: across  # the duplicates share one link
        return HierarchicalTransport(inside, across)

    def wrap(self, method: Method, uses_nccl: bool) -> ConsensusOptimizer:
        transport = self._transport(uses_nccl)
        model, inner = model_and_optimizer(self.gpu, self.model.shapes, self.model.optimizer)
        return ConsensusOptimizer(inner, method, model=model, broadcast=False, transport=transport)

    def ours(self, optimizer: Any, link: cluster.Cluster, host: Sequence[float]) -> float:
        """Return the seconds of this optimizer's steps behind a link."""
        across, speed = optimizer.transport.across, link.bandwidth / 8
        if _backend(link) == "nccl":
            self.set_speed(across, speed, link.latency)
            time_host_messages(self.gpu, across, link.host_message)
        else:
            time_host_messages(self.gpu, across, link.host_message, speed, _backend(link))
        before, self.gpu.python_seconds = host
        passes = partial(self.passes, self.inside, before)
        return train(self.gpu, passes, [optimizer], WARM_UP, STEPS).seconds

    def quantized(self, link: cluster.Cluster, host: Sequence[float]) -> float:
        """Return the seconds of a step under ``quantized_gradients()``.

        MPI moves its messages as gloo does, because the receiving thread polls all the time.
        """
        *of_bucket, of_step = host
        starting, sending, receiving, finishing = (partial(self._after, s) for s in of_bucket)
        transport, speed = self._transport(_backend(link) == "nccl"), link.bandwidth / 8
        self.set_speed(transport.across, speed, link.latency)
        time_host_messages(self.gpu, transport.across, link.host_message, speed)
        total = sum(p.numel() for p in self.parameters)
        is_ours = link.engine != "torch"  # DDP fills its own buckets
        buckets = self._fill(bucket_values(total) if is_ours else total)
        described = {p: Gradient.of(str(i), p) for i, p in enumerate(self.parameters)}
        exchange = Exchange(4)
        exchange.connect(transport)

        @starting
        def start(bucket: PredictedBucket) -> None:
            gradients = [described[p] for p in bucket.parameters]
            _start(lambda flat, _: [exchange.start(flat, gradients)], bucket)

        def staged(stages: Any, send: Any, receive: Any, device: Any, real: Any = Stages.start):
            return real(stages, sending(send), receiving(receive), device)

        def passes() -> None:
            self._passes(buckets, start, finishing(_finish))
            self.gpu.pause(
                of_step + link.host_message * (_backend(link) != "nccl")
            )  # ranks negotiate

        self.gpu.python_seconds = 0.0
        with patch.object(Stages, "start", staged):
            return train(self.gpu, passes, [], 2, 2).seconds

    def _after(self, seconds: float, function: Callable[..., Any]) -> Callable[..., Any]:
        """Let the thread that calls a function compute for so long first."""

        def call(*arguments: Any) -> Any:
            self.gpu.pause(seconds)
            return function(*arguments)

        return call


def _start(reduce: Any, bucket: PredictedBucket) -> None:
    bucket.start([p.grad for p in bucket.parameters], reduce)


def _finish(bucket: PredictedBucket) -> None:
    bucket.assign(dict.fromkeys(bucket.parameters, 0))


def simulate(_: int, model: Model, links: Sequence[cluster.Cluster], host: HostTimes) -> list[Run]:
    """Return a run for each link; all have the same nodes. This patches torch: use a child."""
    torch.manual_seed(0)
    nodes = links[0].nodes
    job = Job(model, nodes)
    levels = model.levels(nodes)
    ways = dict.fromkeys(_backend(link) == "nccl" for link in links)
    optimizers = {(level, way): job.wrap(levels[level], way) for level in levels for way in ways}
    runs = []
    for link in links:
        seconds = {"one node": job.on_one_node, "fp32": job.all_reduce(link, 4)}
        if link.engine != "mpi":
            seconds["fp16"] = job.all_reduce(link, 2)
        for level in levels:
            seconds[level] = job.ours(
                optimizers[level, _backend(link) == "nccl"], link, host[level]
            )
        seconds["quantized"] = job.quantized(link, host["quantized"])
        run = {"link": vars(link), "host": host}
        runs.append(run | {key: round(each, 5) for key, each in seconds.items()})
    return runs
