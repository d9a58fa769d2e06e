"""Rounds compute what the plain reference does, and take parts from outside the package."""

import copy
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import (
    AllReduce,
    ConsensusOptimizer,
    Every,
    Method,
    dppf,
    gossip_sgd,
    local_sgd,
    streaming,
)
from consensus_opt.compression.checksums import checksum
from consensus_opt.methods.schedules import Constant
from consensus_opt.rounds import reference
from consensus_opt.transports import SoloTransport
from consensus_opt.transports.tensors import searched_views
from consensus_opt.worker import finite
from tests.support.as_named import as_named
from tests.support.problems import random_rows, same, stacked

START, OPTIMA = (random_rows(4, 30, seed, torch.float64) for seed in (0, 1))
RING = [[0 if abs(m - j) == 2 else 1 / 3 for j in range(4)] for m in range(4)]


def mean_for_all(x: list[Tensor]) -> list[Tensor]:
    return [torch.stack(x).mean(0) for _ in x]


def by_reference(run_round: Any, steps: int) -> Tensor:
    """Let each worker take steps of its own, with a round after every third."""
    x = list(START)
    for clock in range(1, steps + 1):
        x = [x_m - 0.1 * (x_m - optimum) for x_m, optimum in zip(x, OPTIMA, strict=True)]
        if clock % 3 == 0:
            x = run_round(x)
    return torch.stack(x)


@as_named()
def descend(x: Tensor, optimizer: ConsensusOptimizer, steps: int) -> Tensor:
    for _ in range(steps):
        x.grad = x.detach() - OPTIMA
        optimizer.step()
    return x.detach()


@pytest.mark.parametrize(
    ("method", "run_round"),
    [
        (local_sgd(3), mean_for_all),
        (gossip_sgd("ring", 3), partial(reference.gossip, weights=RING)),
        (dppf(3, alpha=0.5, lam=Constant(0.1)), partial(reference.dppf, pull=0.5, push=0.1)),
    ],
)
def test_methods_are_those_of_the_reference(method: Method, run_round: Any) -> None:
    found = descend(*stacked(START, method, lr=0.1), 20)
    torch.testing.assert_close(found, by_reference(run_round, 20))


@pytest.mark.parametrize("parts", [1, 2, 7])
def test_streaming_is_that_of_the_reference(parts: int) -> None:
    def update(m: int, x: Tensor, at: Tensor) -> Tensor:
        return x - 0.1 * (at - OPTIMA[m])

    found = descend(*stacked(START, streaming(parts, compress=None), lr=0.1), 20)
    expected = reference.streaming(list(START), update, parts, pull=1.5, steps=20)
    torch.testing.assert_close(found, torch.stack(expected))


@dataclass(frozen=True)
class Ahead(AllReduce):
    """The mean, and half of its change since the last round."""

    keeps = ("last mean",)

    def target(self, mean: Tensor, last: Tensor) -> Tensor:
        return mean + 0.5 * (mean - last)

    def update(self, mean: Tensor, last: Tensor) -> None:
        last.copy_(mean)


@pytest.mark.parametrize("delay", [0, 2])
def test_an_average_from_outside_has_a_memory_that_is_saved(delay: int) -> None:
    means = [START]

    def run_round(x: list[Tensor]) -> list[Tensor]:
        means.append(torch.stack(mean_for_all(x)))
        return list(1.5 * means[-1] - 0.5 * means[-2])

    method = Method(Every(3), Ahead(), delay=delay)
    x, optimizer = stacked(START, method, lr=0.1)
    y, resumed = stacked(descend(x, optimizer, 7), method, lr=0.1)
    resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    assert same(descend(x, optimizer, 7), descend(y, resumed, 7))
    assert torch.allclose(x, by_reference(run_round, 14)) == (delay == 0)


def test_a_delayed_record_has_a_step_under_which_it_can_still_be_logged() -> None:
    records: list[Any] = []
    descend(*stacked(START, local_sgd(4, delay=4), telemetry=records.append), 12)
    assert [(record.due_step, record.step) for record in records] == [(4, 7), (8, 11)]


class Collective(SoloTransport):
    """A transport of two workers without messages from rank to rank."""

    size = 2


@pytest.mark.parametrize(
    "method", [local_sgd(1, compress="bf16"), gossip_sgd("ring", compress="int8")]
)
def test_compression_names_what_it_needs_of_a_transport(method: Method) -> None:
    inner = torch.optim.SGD([nn.Parameter(torch.ones(2))])
    with pytest.raises(TypeError, match=r"Collective is no PointToPoint.*write compress=None"):
        ConsensusOptimizer(inner, method, transport=Collective())


def test_checksums_tell_round_numbers_and_signs_apart() -> None:
    found = {int(checksum(torch.full((4096,), value))) for value in (0.0, 1.0, -1.0, 2.0, 0.5)}
    assert len(found) == 5


def test_a_row_or_column_of_nan_is_found_in_a_large_matrix() -> None:
    table = torch.zeros(9000, 1000)
    for line in (table[1234], table[:, 567]):
        assert finite.count([table], searched_views([table])) == 0
        line.fill_(torch.nan)
        assert finite.count([table], searched_views([table])) > 0
        line.zero_()


def test_a_simulated_worker_that_is_not_finite_is_named() -> None:
    x, optimizer = stacked(START, local_sgd(1))
    x.data[2, 7] = torch.nan
    with pytest.warns(UserWarning, match=r"workers \[2\] have NaN"):
        optimizer.step()


@pytest.mark.parametrize("where", ["pre-hook", "inner step", "post-hook", "eval()"])
def test_the_step_after_an_exception_is_unscaled_once(where: str) -> None:
    weight, scaler = nn.Parameter(torch.zeros(1)), torch.amp.GradScaler("cpu")
    optimizer = ConsensusOptimizer(torch.optim.SGD([weight], lr=1.0), local_sgd(4))

    def fail(*_: Any) -> None:
        raise RuntimeError("a bad batch")

    def step() -> None:
        optimizer.zero_grad()
        scaler.scale(weight.sum()).backward()
        scaler.step(optimizer)

    obstacle = {
        "pre-hook": lambda: optimizer.register_step_pre_hook(fail),
        "inner step": lambda: optimizer.inner.register_step_pre_hook(fail),
        "post-hook": lambda: optimizer.register_step_post_hook(fail),
        "eval()": optimizer.averaged,
    }[where]
    with obstacle(), pytest.raises(RuntimeError):
        step()
    scaler.update()
    before = weight.item()
    step()
    assert weight.item() == before - 1
