"""Quantized gradients on the simulated GPU: ResNet-50 on 8 nodes of 8 GPUs behind 10 Gbit/s."""

from unittest import mock

import pytest
import torch

from benchmarks.common.shapes import resnet50, values
from consensus_opt import quantized_gradients
from consensus_opt.backends.gradients.buckets import Bucket, fill
from consensus_opt.gradient_sync.checksums import Checksums
from consensus_opt.gradient_sync.comparison import INTERVAL, Comparison
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import Gradient, bucket_values
from consensus_opt.transports import SoloTransport
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.cluster import Cluster, Steps, model_and_optimizer, train
from tests.support.simulated_gpu.device import LAUNCH_SECONDS, SimulatedGPU

STEP = 0.07


def simulate(
    rank: int, nodes: int, uses_nccl: bool, dtype: torch.dtype, has_kernels: bool = True
) -> Steps:
    cluster = Cluster(gpu := SimulatedGPU(), nodes)
    gpu.has_kernels = has_kernels
    gpu.finds_races = has_kernels  # the search is slow among thousands of views
    transport = cluster.by_node()
    cluster.set_speed(transport.across, 10e9 / 8 / 8, 1e-4)
    if not uses_nccl:  # as under Horovod and MPI
        across = transport.across
        across.takes_threads, across.waits_on_device = True, False
        across.duplicate = lambda: across  # the fake peers echo each message at once
    model, _ = model_and_optimizer(gpu, resnet50(), dtype=dtype)
    gradients = {Gradient.of(str(i), p): torch.empty_like(p) for i, p in enumerate(model[::-1])}
    total = values(resnet50())
    plan = list(fill(gradients, 25 << 20, total if uses_nccl else bucket_values(total)))
    held = [[gradients[each] for each in described] for described in plan]
    buckets = list(map(Bucket, held))
    (exchange := Exchange(4)).connect(transport)

    def passes() -> None:
        gpu.run(STEP / 3)
        for bucket, described, tensors in zip(buckets, plan, held, strict=True):
            gpu.run(2 / 3 * STEP * len(tensors) / len(model))
            bucket.start(tensors, lambda flat, _, own=described: [exchange.start(flat, own)])
        for bucket, tensors in zip(buckets, held, strict=True):
            bucket.finish(tensors)

    return train(gpu, passes, [], warm_up=1)


@pytest.mark.parametrize("nodes", [2, 8])
def test_under_nccl_the_host_never_waits_and_the_exchange_is_hidden(nodes: int) -> None:
    (steps,) = run_ranks(1, simulate, nodes, True, torch.float32)
    phases = 1 if nodes == 2 else 2
    assert phases <= steps.most("all-to-all") <= 5 * phases  # there are five buckets
    assert steps.most("host wait") == 0
    assert not steps.races
    assert steps.seconds < 1.1 * STEP  # of the simulated clock


def test_plain_operations_launch_nothing_for_each_run_of_a_large_job() -> None:
    (steps,) = run_ranks(1, simulate, 16, True, torch.float32, False, timeout=400)
    assert steps.most("launch") < 3500  # the buckets have more than 6,000 runs
    assert steps.most("host wait") == 0


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_through_host_memory_only_the_threads_of_the_exchange_wait_for_the_gpu(
    dtype: torch.dtype,
) -> None:
    (steps,) = run_ranks(1, simulate, 8, False, dtype)
    assert steps.most("host wait") > 0
    assert steps.most("host wait", "training") == 0
    assert steps.counts("NCCL call") == steps.counts("NCCL call", "training")
    assert not steps.races


def simulate_checks(rank: int) -> tuple[Steps, int]:
    """Take the passes after the early checks, up to the end of the first regular one."""
    gpu = SimulatedGPU()
    transport = Cluster(gpu, 8).by_node()  # with a latency of 50 ms
    model, _ = model_and_optimizer(gpu, resnet50())
    parameters = list(model)
    exchange = Exchange(4)
    exchange.connect(transport)
    exchange.checker.follow(quantized_gradients(), SoloTransport())
    comparison = Comparison(exchange)

    def passes() -> None:
        gpu.host.time = gpu.compute_stream.time  # the script reads its loss, so no wait is hidden
        gpu.run(STEP)
        comparison.start(parameters).wait()
        exchange.checker.before_update()

    with mock.patch.object(Checksums, "read", autospec=True, side_effect=Checksums.read) as read:
        return train(gpu, passes, [], warm_up=20, steps=INTERVAL), read.call_count


def test_the_check_of_identical_workers_waits_for_nothing_and_costs_little() -> None:
    ((steps, checks),) = run_ranks(1, simulate_checks)
    assert checks == 5
    assert steps.most("host wait") == steps.most("NCCL call") == 0
    assert not steps.races
    launches = sum(steps.counts("launch"))
    assert 0 < launches * LAUNCH_SECONDS < 0.001 * INTERVAL * STEP
    assert sum(steps.counts("byte")) < 40 * values(resnet50())
    assert steps.seconds < 1.001 * STEP  # of the simulated clock
