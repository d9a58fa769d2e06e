"""Low-rank gradients on the simulated GPU: ResNet-50 on two nodes, in DDP's five buckets."""

from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor

from benchmarks.common.shapes import resnet50
from benchmarks.simulated_gpu.cluster import Cluster, Steps, model_and_optimizer, train
from benchmarks.simulated_gpu.device import DEVICE, SimulatedGPU
from consensus_opt import low_rank_gradients
from consensus_opt.backends.gradients.buckets import fill
from consensus_opt.compression.gradients.low_rank import fused, self_check
from consensus_opt.gradient_sync.exchanges import exchange_for
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.low_rank import exchange as low_rank_exchange
from consensus_opt.gradient_sync.low_rank.control import Reading
from tests.support.harness import run_ranks

STEP = 0.07
READ_ONLY = {"take_rows": 4, "take_columns": 3, "round_factors": 2}
"""These kernels only read so many of their first tensors. All other tensors count as written."""


def simulate(rank: int) -> Steps:
    """Take the passes from 21 to 27, between two decisions."""
    gpu = SimulatedGPU()

    def launch(name: str, _programs: int, _table: Tensor, *arguments: Any, **_: Any) -> None:
        tensors = [each for each in arguments if isinstance(each, Tensor)]
        gpu.launch(0, tensors, tensors[READ_ONLY.get(name, 0) :])

    fused.launch = launch
    self_check.has_kernels = lambda *_: True
    low_rank_exchange.Tensor = FakeTensor  # other subclasses take no offsets
    Reading.obstacle = None  # simulated tensors have no values
    model, _ = model_and_optimizer(gpu, resnet50())
    weights = {Gradient.of(str(i), p): p for i, p in enumerate(model[::-1])}
    plan = list(fill(weights, 25 << 20))
    buckets = [torch.empty(sum(each.size for each in own), device=DEVICE) for own in plan]
    exchange = exchange_for(low_rank_gradients(share=1 / 4))
    exchange.connect(Cluster(gpu, 2).by_node().across)

    def passes() -> None:
        with exchange.look_ahead(is_backward=False):
            gpu.run(STEP / 3)
        with exchange.look_ahead():
            started = []
            for flat, own in zip(buckets, plan, strict=True):
                gpu.run(2 / 3 * STEP / len(plan), writes=[flat])
                started.append(exchange.start(flat, own, [weights[each] for each in own]))
            for each in started:
                each.wait()
            exchange.end_pass()

    steps = train(gpu, passes, [], warm_up=21, steps=6)
    assert len(exchange.groups[0].matrices) > 40
    return steps


def test_a_step_waits_for_nothing_and_launches_nothing_for_each_matrix() -> None:
    (steps,) = run_ranks(1, simulate, timeout=300)
    assert steps.most("all-to-all") == 5
    assert steps.most("host wait") == 0
    assert not steps.races
    assert steps.most("launch") <= 200
