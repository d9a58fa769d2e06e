"""How often a step would make the host wait for a GPU, and what it adds there: two processes whose
tensors claim to lie on one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    consensus_control,
    dppf,
    gossip_sgd,
    local_sgd,
)
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.rounds import step_timer as pace
from consensus_opt.transports import Pending
from consensus_opt.transports.point_to_point import Message
from tests.support.harness import run_ranks
from tests.support.pretend import PretendGPU, place

METHODS: dict[str, tuple[Method, int, int]] = {
    "none": (local_sgd(100), 0, 0),
    "local_sgd": (local_sgd(4), 0, 1),
    "gossip": (gossip_sgd("ring", 4), 0, 1),
    "dppf": (dppf(4), 0, 2),
    "paper": (dppf(4, lam=0.001), 0, 2),
    "control": (consensus_control("ring", period=4, during=(0.0, 1.0)), 0, 2),
    "quasi_global": (local_sgd(4, state="quasi_global"), 0, 1),
    "compressed": (local_sgd(4, compress="int8"), 0, 1),
}
"""Waits that are allowed in a step without a round, and in one with; one is the check for NaN."""


class LikeNCCL(TorchTransport):
    """gloo underneath; it reads and writes tensors on the GPU without the host's help."""

    def __init__(self, gpu: PretendGPU) -> None:
        self._gpu = gpu
        with gpu.off():
            super().__init__(timeout=60)

    def start_sum(self, flat: Tensor) -> Pending:
        with self._gpu.off():
            return super().start_sum(flat)

    def post(self, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
        with self._gpu.off():
            return super().post(sends, receives)

    def broadcast(self, flat: Tensor, source: int = 0) -> None:
        with self._gpu.off():
            super().broadcast(flat, source)


class Unfinished:
    """An event of a GPU that has not come to it yet."""

    def __init__(self, device: object) -> None: ...

    def query(self) -> bool:
        return False


def count(rank: int) -> dict[str, Any]:
    found = {}
    pace._event = Unfinished  # type: ignore[assignment]
    for name, (method, _, _) in METHODS.items():
        torch.manual_seed(rank)
        model = nn.Sequential(*(nn.Linear(16, 16) for _ in range(10)))
        with PretendGPU() as gpu:
            place(list(model.parameters()))
            inner = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
            optimizer = ConsensusOptimizer(inner, method, transport=LikeNCCL(gpu), total_steps=100)
            steps = []
            for _ in range(12):
                for parameter in model.parameters():
                    parameter.grad = place(torch.randn(parameter.shape))
                gpu.waits.clear()
                before = gpu.operations
                optimizer.step()
                steps.append((dict(gpu.waits), gpu.operations - before))
        found[name] = steps
    return found


@pytest.fixture(scope="module")
def ranks() -> list[dict[str, Any]]:
    return run_ranks(2, count)


@pytest.mark.parametrize("name", METHODS)
def test_the_host_waits_for_a_gpu_no_more_often_than_that(
    ranks: list[dict[str, Any]], name: str
) -> None:
    _, without, with_one = METHODS[name]
    for found in ranks:
        for step, (waits, _) in enumerate(found[name][4:], start=5):  # the first round is longer
            allowed = with_one if step % 4 == 0 and name != "none" else without
            assert sum(waits.values()) <= allowed, (step, waits)


@pytest.mark.parametrize("name", ["local_sgd", "gossip", "dppf"])
def test_a_step_without_a_round_adds_nothing_on_the_gpu(
    ranks: list[dict[str, Any]], name: str
) -> None:
    for found in ranks:
        assert found[name][6][1] == found["none"][6][1]
