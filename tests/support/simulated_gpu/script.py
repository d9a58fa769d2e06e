"""A training script on the simulated GPU, whose method may change.

Simulated tensors have no values, and the other workers only echo this one. So the two things that
decisions read from values are invented here: the workers' distance, and their gradients' noise.
"""

import warnings
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from benchmarks.common.shapes import Shapes, values
from consensus_opt import ConsensusOptimizer, Method, RoundRecord
from consensus_opt.backends.route import Route
from consensus_opt.gradient_sync.buckets import divide
from consensus_opt.gradient_sync.comparison import Comparison
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.rounds.monitoring.data_skew import DataSkew
from consensus_opt.rounds.streaming import meter
from consensus_opt.transports import Pending, Transport
from consensus_opt.worker.engine import ReducingEngine
from tests.support.simulated_gpu.cluster import Cluster, model_and_optimizer, time_host_messages
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU
from tests.support.simulated_gpu.streams import Stream

STEP = 0.4
"""The seconds that the passes of a step compute."""
LAYERS: Shapes = [(1024, 1024), (1024,)] * 4
_QUEUE = 1024
"""CUDA blocks the host when about so many kernels are queued."""
_SMALL_CALL = 1e-5
_LOW_RANK_GAIN = 4
"""Factors hold the distance with so many times fewer bytes than signs."""


class Script(Cluster):
    """One rank of nodes with 8 GPUs, behind a link that carries its fp32 model in ``link`` steps.

    Args:
        kernels: The number of kernels in a step. With few, the host can run several steps ahead.
        is_sharded: Whether each pass all-gathers its layers inside the node, as under FSDP2.
        kind: The class of the optimizer, whose update takes no time.

    Attributes:
        need: The share of the model that a step has to send as signs, at a tolerance of 1.
        records: What the optimizer has logged.
    """

    def __init__(
        self,
        method: Method,
        link: float,
        *,
        shapes: Shapes = LAYERS,
        nodes: int = 2,
        round_trip: float = 2e-4,
        kernels: int = 96,
        is_sharded: bool = False,
        kind: Any = torch.optim.AdamW,
    ) -> None:
        super().__init__(SimulatedGPU(), nodes)
        self.gpu.finds_races = False
        self.need = 0.5
        self.records: list[RoundRecord] = []
        self._kernels = kernels
        self._is_sharded = is_sharded
        self._round_trip = round_trip
        self._model_bytes = 4 * values(shapes)
        self._queued = deque[float]()
        self._own_calls = Stream(self.gpu)
        self.model, inner = model_and_optimizer(self.gpu, shapes, kind)
        self._buckets = _buckets(list(self.model))
        transport = self.by_node()
        self._across = transport.across
        self.set_link(link)
        self._route = _Route(transport)
        options: dict[str, Any] = {"transport": transport}
        if is_sharded:
            options = {"transport": transport.across, "shards": transport.inside}
        options |= {"model": self.model, "broadcast": False, "telemetry": self.records.append}
        self._invent_other_workers()
        engine = _Engine(inner, self._route)
        self.optimizer = ConsensusOptimizer(inner, method, engine=engine, **options)

    def set_link(self, link: float) -> None:
        """Change the speed of the link, which the node's 8 ranks share."""
        speed = self._model_bytes / (link * STEP) / (1 if self._is_sharded else 8)
        self.set_speed(self._across, speed, self._round_trip / 2)
        time_host_messages(self.gpu, self._across, self._round_trip, speed)

    def _invent_other_workers(self) -> None:
        random = np.random.default_rng(0)
        add = DataSkew.add
        read = meter.read

        def add_invented(skew: DataSkew, sketches: Any, _distance: float = 0.0) -> None:
            invented = random.normal(size=sketches.shape)
            add(skew, invented if sketches.any() else sketches)  # zeros stand for a missing step

        def read_invented(*arguments: Any) -> meter.Measured:
            measured = read(*arguments)
            return measured._replace(reading=measured.reading._replace(distance=self._distance()))

        warnings.filterwarnings("ignore", ".*bitwise identical gradients")
        DataSkew.add = add_invented
        meter.read = read_invented

    def _distance(self) -> float:
        """Return a distance that is inversely proportional to what the rounds send."""
        method = self.optimizer.method
        steering = self.optimizer._worker.state.steering
        if method.steering is None or not (steering.target and steering.level):
            return 0.0
        sent = steering.level * (_LOW_RANK_GAIN if method.compress == "low_rank" else 1)
        return steering.target / method.steering.tolerance * self.need / sent

    # ------------------------------------------------------------------ the lines of a script

    def passes(self, share: float = 1.0, averages: bool = True) -> None:
        """Queue a forward and a backward pass that take this share of a step.

        Unless it ``averages``, it runs as under ``no_sync()``.
        """
        self._gather_layer()
        self._compute(share / 3)
        started: list[Pending] = []
        for flat, gradients in self._buckets:
            self._gather_layer()
            self._compute(share * 2 / 3 / len(self._buckets))
            if averages and self._route.exchange is not None:
                started.append(self._route.exchange.start(flat, gradients))
            elif averages:
                started.append(self.nccl(self._own_calls, _SMALL_CALL))
        if averages and self._route.exchange is not None:
            started.append(self._route.comparison.start(list(self.model)))
        for each in started:
            each.wait()

    def all_reduce(self) -> None:
        """Average a number over all ranks, on a communicator of the script's own."""
        self.nccl(self._own_calls, self._round_trip / 2).wait()

    def read_loss(self) -> None:
        """Block the host as ``loss.item()`` does."""
        self.gpu.compute_stream.synchronize()

    def plain_step(self) -> None:
        """Take the step of a usual script."""
        self.passes()
        self.optimizer.step()
        self.read_loss()

    def train(self, steps: int, step: Callable[[], None] | None = None) -> list[float]:
        """Take so many steps, and return the seconds of each on the GPU."""
        ends = [self.gpu.compute_stream.time]
        for _ in range(steps):
            (step or self.plain_step)()
            ends.append(self.gpu.compute_stream.time)
        return np.diff(ends).tolist()

    @property
    def decisions(self) -> list[str]:
        """The lines of ``auto()`` so far."""
        return [each.decision for each in self.records if each.decision]

    def _gather_layer(self) -> None:
        if self._is_sharded:
            self.nccl(self._own_calls, _SMALL_CALL).wait()

    def _compute(self, share: float) -> None:
        count = max(1, round(share * self._kernels))
        for _ in range(count):
            if len(self._queued) == _QUEUE:
                self.gpu.pause(max(0.0, self._queued.popleft() - self.gpu.host.time))
            self.gpu.run(share * STEP / count)
            self._queued.append(self.gpu.current_stream(DEVICE).time)


def _buckets(parameters: Sequence[Tensor]) -> list[tuple[Tensor, list[Gradient]]]:
    """Return the buckets of a backward pass, and make the gradients views of them."""
    named = {str(number): each for number, each in enumerate(reversed(parameters))}
    found = []
    for names in divide(named):
        sizes = [named[name].numel() for name in names]
        flat = torch.empty(sum(sizes), device=DEVICE)
        for name, view in zip(names, flat.split_with_sizes(sizes), strict=True):
            named[name].grad = view.view_as(named[name])
        found.append((flat, [Gradient.of(name, named[name]) for name in names]))
    return found


class _Route(Route):
    """Tells the passes where their gradients go."""

    exchange: Exchange | None = None

    def within_worker(self) -> None:
        self.exchange = None

    def across_workers(self, exchange: Exchange) -> None:
        self.exchange = exchange
        self.comparison = Comparison(exchange)


class _Engine(ReducingEngine):
    def __init__(self, optimizer: Any, route: Route) -> None:
        super().__init__(optimizer)
        self._route = route

    def route(self, transport: Transport) -> Route:
        self._route.transport = transport
        return self._route
