"""The host's time in a step, measured on this CPU.

The package runs as on a GPU, but its fused kernels are not launched and its messages not sent.
The tensors are so small that the other operations cost little more than their calls.
"""

import math
import time
import warnings
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from statistics import fmean
from types import SimpleNamespace
from typing import Any

import torch

from benchmarks.simulated_gpu.cluster import join_fake_job
from benchmarks.step_cost.models import Model
from consensus_opt import ConsensusOptimizer, Method, quantized_gradients
from consensus_opt.backends import process_groups
from consensus_opt.backends.gradients.buckets import PredictedBucket
from consensus_opt.backends.replicas import ReplicaTransport
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.compression.gradients import fused as quantized_fused
from consensus_opt.compression.gradients import self_check as quantized_check
from consensus_opt.compression.parameters import fused, self_check
from consensus_opt.gradient_sync.stages import Stages
from consensus_opt.transports import HierarchicalTransport, pipeline

VALUES = 80_000
"""A model shrinks to about so many."""
STEPS = 200
"""The fastest one counts: the others were disturbed."""
_UNTIL_STEADY = 5
_STAGES = "start", "send", "receive", "finish"
_IN_TENSOR, _IN_BUCKET = 4096, 16
"""Under quantized gradients: values, with a block for each of 64 ranks; and such tensors."""


def measure(_: int, model: Model, nodes: int, steps: int = STEPS) -> dict[str, tuple[float, ...]]:
    """Return for each level a step's seconds before it joins the round's thread, and from then on.

    The second includes the work of that thread. This patches the package: call it in a child.
    """
    warnings.simplefilter("ignore")
    join_fake_job(nodes, "cpu:fake")
    joined: list[float] = []

    def submit(function: Callable[..., Any], *arguments: Any) -> Any:
        @cache
        def result() -> None:
            joined.append(time.process_time())
            with ThreadPoolExecutor(1) as thread:
                thread.submit(function, *arguments).result()

        return SimpleNamespace(result=result)

    executor = SimpleNamespace(submit=submit, shutdown=lambda wait: None)
    vars(pipeline)["ThreadPoolExecutor"] = lambda _: executor
    vars(self_check).update(DEVICE_TYPE="cpu", has_kernels=lambda _: True)
    vars(fused)["launch"] = lambda name, _, given, x: name == "sample" and given["out"].uniform_()

    def split(optimizer: ConsensusOptimizer) -> tuple[float, float]:
        joined.clear()
        begun = time.process_time()
        optimizer.step()
        ended = time.process_time()
        return min([*joined, ended]) - begun, ended - min([*joined, ended])

    found = {}
    for level, method in model.levels(nodes).items():
        optimizer = _shrunk(model, method)
        times = [split(optimizer) for _ in range(steps)][_UNTIL_STEADY:]
        found[level] = tuple(round(min(each), 5) for each in zip(*times, strict=True))
        optimizer.connect()  # waits for the round in flight
    return found


def _shrunk(model: Model, method: Method) -> ConsensusOptimizer:
    sizes = list(map(math.prod, model.shapes))
    scale = VALUES / sum(sizes)
    parameters = torch.nn.ParameterList(torch.randn(math.ceil(scale * n)) for n in sizes)
    inner = model.optimizer(parameters.parameters(), lr=0.01)
    inner.step = parameters[1].detach().normal_  # a model that stands still is watched closely
    inside, across = (TorchTransport(each, 60) for each in process_groups.of_replica(8, 60))
    inside.all_gather = inside.broadcast  # one call, as over NCCL
    transport = HierarchicalTransport(inside, across)
    return ConsensusOptimizer(inner, method, model=parameters, broadcast=False, transport=transport)


def measure_quantized(_: int, model: Model, nodes: int, steps: int = STEPS) -> tuple[float, ...]:
    """Return the seconds to start, send, receive and finish a bucket; then the rest of a step.

    That rest follows the last bucket. This patches the package: call it in a child.
    """
    warnings.simplefilter("ignore")
    join_fake_job(nodes, "cpu:fake")
    vars(quantized_check).update(DEVICE_TYPE="cpu", has_kernels=lambda _: True)
    vars(quantized_fused).update(launch=lambda *_: None, start_copy_to_device=lambda x, _: x)
    spent, ended = defaultdict[str, list[float]](list), [0.0]

    def timed(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            begun = time.process_time()
            result = function(*arguments)
            ended[0] = time.process_time()
            spent[name].append(ended[0] - begun)
            return result

        return call

    def staged(stages: Any, send: Any, receive: Any, device: Any, real: Any = Stages.start) -> Any:
        return real(stages, timed("send", send), timed("receive", receive), device)

    Stages.start = staged
    PredictedBucket.start = timed("start", PredictedBucket.start)
    PredictedBucket.assign = timed("finish", PredictedBucket.assign)
    parameters = torch.nn.ParameterList(torch.randn(_IN_TENSOR) for _ in model.shapes)
    optimizer = _without_ddp(model, parameters)

    def step() -> tuple[float, ...]:
        spent.clear()
        optimizer.zero_grad()
        sum(each.sum() for each in parameters).backward()
        optimizer.step()
        rest = time.process_time() - ended[0]
        start, send, receive, finish = (fmean(spent[name]) for name in _STAGES)
        return start - send, send, receive, finish - receive, rest

    times = [step() for _ in range(steps)][_UNTIL_STEADY:]
    return tuple(round(min(each), 5) for each in zip(*times, strict=True))


def _without_ddp(model: Model, parameters: torch.nn.ParameterList) -> ConsensusOptimizer:
    """Average as under Horovod and MPI, but run the stages inside ``start`` and ``finish``."""
    inner = model.optimizer(parameters.parameters(), lr=0.01)
    inner.step = lambda: None
    inside, across = (TorchTransport(each, 60) for each in process_groups.of_replica(8, 60))
    inside.all_gather = inside.broadcast  # one call, as over NCCL
    across.takes_threads = False
    del across.group  # with one, the optimizer would look for DDP
    inside.bucket_bytes = 4 * _IN_TENSOR * _IN_BUCKET
    transport = ReplicaTransport(inside, across, inside, inside)
    world = transport.world = TorchTransport(None, 60)
    world.split = lambda _: world
    method = quantized_gradients()
    return ConsensusOptimizer(inner, method, model=parameters, broadcast=False, transport=transport)
