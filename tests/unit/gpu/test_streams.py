"""Freed blocks and the engines' own streams on the simulated GPU, and planted faults of both."""

import gc
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import product
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._pytree import tree_map_only

from consensus_opt import controlled_streaming, local_sgd, quantized_gradients
from consensus_opt.backends.torch_distributed import Works
from consensus_opt.gradient_sync import stages
from consensus_opt.gradient_sync.layout import Gradient
from tests.support.harness import run_ranks
from tests.support.shared_jobs import selected
from tests.support.simulated_engines import DDP, FSDP, ZeRO2, ZeRO3
from tests.support.simulated_gpu.cluster import Cluster
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU
from tests.support.simulated_gpu.streams import Stream

METHODS = {
    "quantized": quantized_gradients(),
    "streamed": controlled_streaming(share=0.25),
    "blocking": local_sgd(1),
}
JOBS = (2, "like_nccl"), (4, "like_nccl"), (4, "like_gloo")


def races_of(cluster: Cluster, run: Callable[[Cluster], object]) -> set[str]:
    """Return the races of a training, also those after all that it has made is freed."""
    gpu = cluster.gpu
    run(cluster)
    gpu.run_threads()
    gc.collect()
    gpu.run(0.0)
    gpu.synchronize()
    found, gpu.races = gpu.races, set()
    return found


def trains(engine: Any, name: str, dtype: Any, cluster: Cluster) -> None:
    engine(cluster, METHODS[name], dtype).train(5)  # the first streamed rounds block


def resumes_with_other_buckets(cluster: Cluster) -> None:
    """DDP's first step has other buckets, and ``map_location`` may have put all on the GPU."""
    (training := DDP(cluster, METHODS["quantized"])).train(1)
    exchange: Any = training.exchange
    exchange.load(tree_map_only(torch.Tensor, lambda each: each.to(DEVICE), exchange.save()))
    flat = torch.cat([p.grad.view(-1) for p in training.model])
    pending = exchange.start(flat, [Gradient.of(str(i), p) for i, p in enumerate(training.model)])
    cluster.gpu.run(0.0)
    pending.wait()


def without_faults(_: int, nodes: int, backend: str) -> dict[str, set[str]]:
    cluster = Cluster(SimulatedGPU(), nodes, backend)
    found = {"resumed": races_of(cluster, resumes_with_other_buckets)}
    for case in product((DDP, FSDP, ZeRO3), METHODS, (torch.float32, torch.bfloat16)):
        found[str(case)] = races_of(cluster, partial(trains, *case))
    found["ZeRO 2"] = races_of(cluster, partial(trains, ZeRO2, "quantized", torch.bfloat16))
    cluster.gpu.has_kernels = False
    found["no kernels"] = races_of(cluster, partial(trains, DDP, "quantized", torch.float16))
    return found


@pytest.mark.parametrize(("nodes", "backend"), JOBS)
def test_no_method_frees_early_or_races_with_an_engine(nodes: int, backend: str) -> None:
    (found,) = run_ranks(1, without_faults, nodes, backend)
    assert {case: races for case, races in found.items() if races} == {}


def no_stream_is_recorded(name: str, cluster: Cluster) -> None:
    with patch.object(FakeTensor, "record_stream", lambda *_: None):
        trains(DDP, name, torch.bfloat16, cluster)


def another_stream_waits_for_nccl(cluster: Cluster) -> None:
    def wait(works: Works, real: Any = Works.wait) -> None:
        with torch.cuda.stream(Stream(cluster.gpu)):
            real(works)

    with patch.object(Works, "wait", wait):
        trains(DDP, "blocking", torch.bfloat16, cluster)


def a_new_block_is_used_too_soon(cluster: Cluster) -> None:
    cluster.gpu.run(1.0)
    cluster.gpu.run(0.0, writes=[torch.empty(8, device=DEVICE)], stream=Stream(cluster.gpu))


def zero_does_not_wait_for_the_exchange(cluster: Cluster) -> None:
    training = ZeRO3(cluster, METHODS["quantized"], torch.float16)
    training.passes()
    with patch.object(training.stream, "wait_stream", lambda _: None):
        training.optimizer.step()


def buckets_do_not_wait_for_zero(engine: Any, cluster: Cluster) -> None:
    training = engine(cluster, METHODS["quantized"], torch.float16)
    training.train(1)
    with patch.object(training.averager, "_on_stream", lambda joins=True: nullcontext()):
        training.passes()


def the_exchange_does_not_wait_for_fsdp(cluster: Cluster) -> None:
    def run(stage: Any, work: Any, device: Any, _: Any, real: Any = stages._Stage.run) -> Any:
        return real(stage, work, device, cluster.gpu.compute_stream.record_event())

    with patch.object(stages._Stage, "run", run):
        trains(FSDP, "quantized", None, cluster)


class GathersEarly(FSDP):
    """Its all-gather waits for nothing, and only rounds write its parameters."""

    def before_all_gather(self) -> None:
        pass

    def update(self) -> None:
        pass


FAULTS: dict[str, tuple[Callable[[Cluster], None], str]] = {
    "quantized, not recorded": (partial(no_stream_is_recorded, "quantized"), "is freed early"),
    "streamed, not recorded": (partial(no_stream_is_recorded, "streamed"), "is freed early"),
    "blocking, dropped by its work": (another_stream_waits_for_nccl, "is freed early"),
    "a new block": (a_new_block_is_used_too_soon, "the script"),
    "quantized, ZeRO": (zero_does_not_wait_for_the_exchange, "consensus_optimizer.py"),
    "buckets, ZeRO 2": (partial(buckets_do_not_wait_for_zero, ZeRO2), "gradients.py"),
    "buckets, ZeRO 3": (partial(buckets_do_not_wait_for_zero, ZeRO3), "buckets.py"),
    "quantized, FSDP": (the_exchange_does_not_wait_for_fsdp, "fused.py"),
    "streamed, FSDP": (partial(trains, GathersEarly, "streamed", None), "the script"),
    "blocking, FSDP": (partial(trains, GathersEarly, "blocking", None), "the script"),
}
"""Each with a part of the race that it causes."""


def with_faults(_: int, names: list[str]) -> dict[str, set[str]]:
    cluster = Cluster(SimulatedGPU(), 4)
    return {name: races_of(cluster, FAULTS[name][0]) for name in names}


@pytest.fixture(scope="module")
def races(request: pytest.FixtureRequest) -> Any:
    names = selected(request, FAULTS, "name")
    return run_ranks(1, with_faults, names)[0]


@pytest.mark.parametrize("name", FAULTS)
def test_the_simulation_notices_a_planted_fault(races: dict[str, set[str]], name: str) -> None:
    assert any(FAULTS[name][1] in race for race in races[name]), races[name]
