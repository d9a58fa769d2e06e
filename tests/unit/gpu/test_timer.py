"""The times that events measure on the simulated GPU, whose host may be far ahead of it."""

import pytest

from consensus_opt import quantized_gradients
from consensus_opt.worker.step_timer import StepTimer
from tests.support.harness import run_ranks
from tests.support.simulated_engines import DDP, LAYER_SECONDS
from tests.support.simulated_gpu.cluster import Cluster
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU

LAYERS, STEPS = 24, 4


def many_buckets(_: int) -> tuple[float, float]:
    """Return how long the GPU has waited in all steps but the last, and what the log says."""
    cluster = Cluster(gpu := SimulatedGPU())
    training = DDP(cluster, quantized_gradients(), layers=LAYERS)
    gpu.synchronize()
    begun = gpu.host.time
    for _ in range(STEPS):
        training.train(1)
        gpu.compute_stream.synchronize()  # the script reads its loss
    waited = gpu.host.time - begun - STEPS * (LAYERS + 1) * LAYER_SECONDS
    training.train(1)
    return waited, sum(each.idle_seconds for each in training.records)


def test_the_log_has_the_waits_for_all_buckets() -> None:
    ((waited, logged),) = run_ranks(1, many_buckets)
    assert logged == pytest.approx(waited, rel=0.01)


def host_ahead(_: int) -> tuple[float, float, int]:
    """The host stays 20 steps ahead, and takes no waits until the end."""
    gpu, timer, kept = SimulatedGPU(), StepTimer(), 0
    for clock in range(100):
        timer.start(clock, DEVICE)
        gpu.run(0.75)
        timer.stop(clock + 1)
        with timer.waiting(DEVICE):
            gpu.run(0.25)
        gpu.host.time = max(gpu.host.time, gpu.compute_stream.time - 20)
        kept = max(kept, len(timer._device_waits.unread), len(timer._stopwatch._ended))
    gpu.synchronize()
    return timer.seconds, timer.take_idle_seconds(DEVICE, 0.0), kept


def test_events_are_kept_until_the_gpu_has_reached_them_and_no_longer() -> None:
    ((step, waited, kept),) = run_ranks(1, host_ahead)
    assert (step, waited) == pytest.approx((0.75, 25), rel=1e-3)
    assert kept <= 22
