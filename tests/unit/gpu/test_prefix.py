"""On the simulated GPU, the common model of ``consensus-opt run`` seldom makes the host wait.

The same script trains twice: with an optimizer alone, and with its supervisor. Autograd does not
run on fake GPUs, so a kernel stands for the backward pass.
"""

import warnings
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, Method, dppf, local_sgd
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.local_steps.supervisor import SUPERVISORS
from consensus_opt.prefix.options import Options
from tests.support.harness import run_ranks
from tests.support.simulated_gpu.cluster import Cluster, Steps, train
from tests.support.simulated_gpu.device import DEVICE, SimulatedGPU

STEP = 0.1
PERIOD = 4
METHODS = {"local SGD": local_sgd(PERIOD), "DPPF": dppf(PERIOD)}


class Model(nn.Module):
    """Notes in each call whether its weights hold the common model."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 96), nn.BatchNorm1d(96), nn.Linear(96, 7))
        self.was_common: list[bool] = []

    def forward(self, x: Tensor) -> Tensor:
        self.was_common.append(holds_common_model())
        with torch.no_grad():
            return self.layers(x)


def holds_common_model() -> bool:
    return any(each.common_model.set_aside() for each in SUPERVISORS)


def train_script(cluster: Cluster, method: Method, is_supervised: bool) -> Steps:
    gpu = cluster.gpu
    model = Model().to(DEVICE)
    inputs = torch.empty(8, 64, device=DEVICE)
    inner = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    options = {"transport": cluster.by_node(), "total_steps": 1000, "broadcast": False}
    optimizer = ConsensusOptimizer(inner, method, model=model, **options)
    job = PrefixedJob(Options("", method, 8, total_steps=1000, records=None))
    if is_supervised:
        job.follow(optimizer, find_store=lambda: None)

    def passes() -> None:
        assert holds_common_model() == (is_supervised and optimizer.clock > 0)
        model(inputs)
        with job.supervisors[optimizer]()._training_pass(True) if is_supervised else nullcontext():
            for parameter in model.parameters():
                parameter.grad = torch.empty_like(parameter)
            gpu.run(STEP, model.parameters(), [each.grad for each in model.parameters()])

    steps = train(gpu, passes, [optimizer], warm_up=2 * PERIOD, steps=2 * PERIOD)
    assert optimizer.method == method
    assert not any(model.was_common)
    job.forget_optimizers()
    return steps


def both_ways(_: int) -> dict[tuple[str, bool], Steps]:
    cluster = Cluster(SimulatedGPU())
    warnings.filterwarnings("ignore", ".*bitwise identical")  # the peers echo this rank
    return {
        (name, is_supervised): train_script(cluster, method, is_supervised)
        for is_supervised in (False, True)
        for name, method in METHODS.items()
    }


@pytest.fixture(scope="module")
def runs() -> Any:
    return run_ranks(1, both_ways, timeout=200)[0]


@pytest.mark.parametrize("name", METHODS)
def test_only_the_two_steps_after_a_round_gain_host_waits(runs: Any, name: str) -> None:
    """The first looks for pruned weights, and the second reads the checksum of the first."""
    before, now = runs[name, False], runs[name, True]

    def gained(*kinds: str) -> list[int]:
        def total(steps: Steps) -> Tensor:
            return torch.tensor([steps.counts(kind, "training") for kind in kinds]).sum(0)

        return (total(now) - total(before)).tolist()

    assert list(map(bool, gained("host wait", "blocking copy"))) == [True, True, False, False] * 2
    assert not any(gained("NCCL call"))
    assert not now.races
    assert now.seconds < 1.02 * before.seconds
