"""Quantized gradients on the simulated GPU: ResNet-50 on 8 nodes of 8 GPUs behind 10 Gbit/s."""

from __future__ import annotations

import pytest
import torch

from benchmarks.common.shapes import resnet50
from consensus_opt.backends.gradients.buckets import fill
from consensus_opt.quantized._exchange import Exchange
from tests.support.harness import run_ranks
from tests.support.simulated_cluster import Cluster, Steps, model_and_optimizer, train
from tests.support.simulated_gpu import SimulatedGPU

STEP = 0.07


def simulate(rank: int, nodes: int, uses_nccl: bool) -> Steps:
    cluster = Cluster(gpu := SimulatedGPU(), nodes)
    transport = cluster.by_node()
    cluster.set_speed(transport.across, 10e9 / 8 / 8, 1e-4)
    if not uses_nccl:  # as under Horovod and MPI
        across = transport.across
        across.takes_threads, across.waits_on_device = True, False
        across.duplicate = lambda: across  # the fake peers echo each message at once
    transport.inside.bucket_bytes = 25 << 20
    model, _ = model_and_optimizer(gpu, resnet50())
    names = {p: str(i) for i, p in enumerate(model)}
    for parameter in model:
        parameter.grad = torch.empty_like(parameter)
    buckets = list(fill([*model][::-1], transport.inside, is_hidden=not uses_nccl))
    (exchange := Exchange(4)).connect(transport)

    def passes() -> None:
        gpu.run(STEP / 3)
        for bucket in buckets:
            gpu.run(2 / 3 * STEP * len(bucket.parameters) / len(model))
            bucket.start_quantized(exchange, names)
        for bucket in buckets:
            bucket.finish(dict.fromkeys(bucket.parameters, 0))

    return train(gpu, passes, [], warm_up=1)


@pytest.mark.parametrize("nodes", [2, 8])
def test_under_nccl_the_host_never_waits_and_the_exchange_is_hidden(nodes: int) -> None:
    (steps,) = run_ranks(1, simulate, nodes, True)
    assert steps.most("host wait") == 0
    assert not steps.races
    assert steps.seconds < 1.1 * STEP  # of the simulated clock


def test_through_host_memory_only_the_threads_of_the_exchange_wait_for_the_gpu() -> None:
    (steps,) = run_ranks(1, simulate, 8, False)
    assert steps.most("host wait") > 0
    assert steps.most("host wait", "training") == 0
    assert steps.counts("NCCL call") == steps.counts("NCCL call", "training")
    assert not steps.races
