"""A CUDA graph of the forward and backward passes, on the simulated GPU."""

import gc
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import product
from typing import Any
from unittest.mock import patch

import pytest
import torch

from consensus_opt import Method, quantized_gradients
from consensus_opt.gradient_sync import stages
from consensus_opt.transports import Transport
from consensus_opt.worker import step_timer
from tests.support.harness import run_ranks
from tests.support.simulated_engines import DDP, FSDP
from tests.support.simulated_gpu.cluster import Cluster
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU
from tests.support.simulated_gpu.streams import Graph
from tests.unit.gpu.test_streams import METHODS

WARM_UP, REPLAYS = 3, 16
"""The quantization error is measured in every 16th step, and so not in that of the capture."""


def captured(passes: Callable[[], object], gpu: SimulatedGPU, mode: str = "thread_local") -> Graph:
    with (graph := Graph(gpu, mode)).capture():
        passes()
    return graph


def replayed(
    engine: Any, method: Method, dtype: Any, cluster: Cluster, mode: str = "thread_local"
) -> Any:
    """Follow the advice of the documentation; return the NCCL calls of both kinds of passes."""
    gpu, training, calls = cluster.gpu, engine(cluster, method, dtype), []
    training.train(WARM_UP)
    graphs = [captured(training.passes, gpu, mode) for _ in range(2)]  # as for two shapes
    for step in range(REPLAYS + 1):
        gpu.log.clear()
        graphs[0].replay() if step < REPLAYS else training.passes()
        calls.append(sum(n for (_, kind, _), n in gpu.log.items() if kind == "NCCL call"))
        training.optimizer.step()
        gpu.compute_stream.synchronize()
    return method, calls, training.records


class Rebuilt(DDP):
    """Its buckets change after the first step, which measures the error, as those of DDP do."""

    def update(self) -> None:
        super().update()
        if self.exchange is not None and not self.records:
            self.exchange.connect(self.optimizer.transport)  # it forgets the layouts


def replays(_: int) -> Any:
    cluster = Cluster(gpu := SimulatedGPU(), 4)
    cases = [*product((DDP, FSDP), METHODS.values(), (torch.float32, torch.bfloat16))]
    cases.append((Rebuilt, quantized_gradients(bits=8), torch.float16))
    found = [replayed(*case, cluster) for case in cases]
    gpu.has_kernels = False
    return [*found, replayed(DDP, METHODS["quantized"], torch.float16, cluster)], gpu.races


def test_a_replay_exchanges_and_is_logged_as_a_pass_without_a_graph() -> None:
    ((found, races),) = run_ranks(1, replays)
    assert not races
    for method, calls, records in found:
        assert len(set(calls)) == 1
        if method.keeps_workers_identical:
            assert calls[0] >= 2 * 3  # two phases for each layer
            assert len(records) == WARM_UP + REPLAYS + 1
            assert len({(each.exchanges, each.bytes_sent) for each in records}) == 1
            assert len({each.quantization_error for each in records} - {None}) == 2


def replays_after_a_load(cluster: Cluster) -> None:
    (training := DDP(cluster, METHODS["quantized"])).train(WARM_UP)
    graph = captured(training.passes, cluster.gpu)
    assert training.exchange is not None
    training.exchange.load(None)
    training.exchange._captured.clear()  # as a later capture would replace them
    training.train(1)
    gc.collect()
    graph.replay()


def replays_after_new_buckets(cluster: Cluster) -> None:
    """Under Horovod and MPI, a method with rounds averages inside a node in buckets of ours."""
    inside, buckets = cluster.transports()[0], [torch.empty(64, device=DEVICE)]
    graph = captured(lambda: inside.start_mean(buckets[0], buckets[0]).wait(), cluster.gpu)
    buckets.clear()
    graph.replay()


def captures_the_first_pass(cluster: Cluster) -> None:
    captured(DDP(cluster, METHODS["quantized"]).passes, cluster.gpu)


def captures_a_step(name: str, cluster: Cluster) -> None:
    (training := DDP(cluster, METHODS[name])).train(WARM_UP)
    captured(partial(training.train, 1), cluster.gpu)


def quantized(engine: Any) -> Callable[[Cluster], object]:
    return partial(replayed, engine, METHODS["quantized"], None)


NOT_KEPT = patch.object(Transport, "keep_for_replays", lambda *_: None)
UNAWARE = patch.object(torch.cuda, "is_current_stream_capturing", lambda: False)
TIMED = patch.object(step_timer, "is_capturing", lambda _: False)
NOT_JOINED = patch.object(stages, "_wait_for", lambda *_: None)
SOUND = nullcontext()
CASES: dict[str, dict[str, tuple[Any, Callable[[Cluster], object], str]]] = {
    "like_nccl": {
        "a load": (SOUND, replays_after_a_load, "nothing"),
        "new buckets": (SOUND, replays_after_new_buckets, "nothing"),
        "no warm-up": (SOUND, captures_the_first_pass, "train 11 steps before the capture"),
        "a step": (SOUND, partial(captures_a_step, "streamed"), "capture forward and backward"),
        "planted: timed": (TIMED, quantized(DDP), "CaptureError('a query"),
        "planted: not joined": (NOT_JOINED, quantized(FSDP), "is not joined again"),
        "planted: residuals": (NOT_KEPT, replays_after_a_load, "is freed before a replay"),
        "planted: buckets": (NOT_KEPT, replays_after_new_buckets, "is freed before a replay"),
        "planted: streamed": (UNAWARE, partial(captures_a_step, "streamed"), "CaptureError"),
        "planted: blocking": (UNAWARE, partial(captures_a_step, "blocking"), "CaptureError"),
    },
    "like_gloo": {
        "DDP": (SOUND, quantized(DDP), "sends gradients from the host"),
        "FSDP": (SOUND, quantized(FSDP), "sends gradients from the host"),
        "a node": (SOUND, replays_after_new_buckets, "sends gradients from the host"),
        "a round's thread": (SOUND, partial(replayed, DDP, METHODS["streamed"], None), "nothing"),
        "planted: a thread": (NOT_KEPT, quantized(FSDP), "that a capture gives to a thread"),
        "planted: global mode": (
            SOUND,
            partial(replayed, DDP, METHODS["streamed"], None, mode="global"),
            "in the round thread during a capture",
        ),
    },
}
"""By backend: a change of the package, a script, and a part of its error or race."""


def outcomes(_: int, backend: str) -> dict[str, str]:
    cluster, found = Cluster(gpu := SimulatedGPU(), 4, backend), {}
    for name, (change, run, _) in CASES[backend].items():
        gc.collect()  # or the stopwatch of an earlier case keeps the events that it has captured
        gpu.races.clear()
        try:
            with change:
                run(cluster)
            found[name] = "; ".join(gpu.races) or "nothing"
        except RuntimeError as error:
            found[name] = repr(error)
    return found


@pytest.mark.parametrize("backend", CASES)
def test_a_capture_works_or_is_refused_and_planted_faults_are_noticed(backend: str) -> None:
    (found,) = run_ranks(1, outcomes, backend)
    assert {name: text for name, text in found.items() if CASES[backend][name][2] not in text} == {}
