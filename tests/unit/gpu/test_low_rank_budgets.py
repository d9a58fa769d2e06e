"""Low-rank gradients on the simulated GPU: the models of `make gpu` on two nodes."""

from collections.abc import Iterable
from typing import Any

import pytest
import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor

from benchmarks.gpu.models import TASKS
from consensus_opt import low_rank_gradients
from consensus_opt.compression.gradients.low_rank import fused, self_check
from consensus_opt.gradient_sync.exchanges import exchange_for
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.low_rank import exchange as low_rank_exchange
from consensus_opt.gradient_sync.low_rank.control import Reading
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.cluster import Cluster, Steps, model_and_optimizer, train
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU

STEP = 0.07
READ_ONLY = {"take_rows": 4, "take_columns": 3, "round_factors": 2}
"""These kernels only read so many of their first tensors. All other tensors count as written."""


def as_under_ddp(gradients: Iterable[Gradient]) -> list[list[Gradient]]:
    """Return buckets that end once they have 25 MB, or 1 MB for the first one."""
    buckets: list[list[Gradient]] = [[]]
    for gradient in gradients:
        if 4 * sum(each.size for each in buckets[-1]) >= (25 if len(buckets) > 1 else 1) << 20:
            buckets.append([])
        buckets[-1].append(gradient)
    return buckets


def simulate(rank: int, name: str) -> Steps:
    """Take a pass between two decisions."""
    with torch.device("meta"):
        shapes = [tuple(each.shape) for each in TASKS[name].model().parameters()]
    gpu = SimulatedGPU()

    def launch(name: str, _programs: int, _table: Tensor, *arguments: Any, **_: Any) -> None:
        tensors = [each for each in arguments if isinstance(each, Tensor)]
        gpu.launch(0, tensors, tensors[READ_ONLY.get(name, 0) :])

    fused.launch = launch
    self_check.has_kernels = lambda *_: True
    low_rank_exchange.Tensor = FakeTensor  # other subclasses take no offsets
    Reading.obstacle = None  # simulated tensors have no values
    model, _ = model_and_optimizer(gpu, shapes)
    weights = {Gradient.of(str(i), p): p for i, p in enumerate(model[::-1])}
    plan = as_under_ddp(weights)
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

    steps = train(gpu, passes, [], warm_up=11, steps=1)
    assert len(exchange.groups[0].matrices) > 40
    return steps


@pytest.mark.parametrize(
    ("name", "buckets"), [("ResNet-50", 5), ("ViT-B", 14), ("GPT-2", 13), ("GPT-1.3B", 73)]
)
def test_a_step_waits_for_nothing_and_launches_nothing_for_each_matrix(
    name: str, buckets: int
) -> None:
    (steps,) = run_ranks(1, simulate, name, timeout=300)
    print(f"{name}: {steps.most('launch')} launches and {steps.most('all-to-all')} calls of NCCL")
    assert steps.most("all-to-all") == buckets
    assert steps.most("host wait") == 0
    assert not steps.races
    assert steps.most("launch") <= 110 + 17 * buckets
