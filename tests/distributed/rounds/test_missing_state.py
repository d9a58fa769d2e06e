"""Travelling optimizer state that some ranks do not keep yet: it stays out of the round.

The oracle trains plain optimizers side by side and averages what all of them keep.
"""

from collections.abc import Callable
from itertools import product

import pytest
import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import SGD, Adam, Optimizer

from consensus_opt import ConsensusOptimizer, Method, gossip_sgd, local_sgd
from consensus_opt.topology import topology
from tests.support.harness import run_ranks
from tests.support.problems import Make, flat, loss_of, mlp
from tests.support.shared_jobs import needs, selected

N, STEPS = 4, 4
MAKE: dict[str, Make] = {
    "momentum": lambda p: SGD(p, lr=0.1, momentum=0.9),
    "adam": lambda p: Adam(p, lr=0.01),
}
METHODS: dict[str, Method] = {
    "mean": local_sgd(1, state="average"),
    "ring": gossip_sgd("ring", state="average"),
}
Step = Callable[[nn.Sequential, Optimizer, GradScaler, int, int], None]


def overflow_first(
    model: nn.Sequential, optimizer: Optimizer, scaler: GradScaler, rank: int, step: int
) -> None:
    """Rank 1 overflows in its first two steps, so that it keeps no state until the third."""
    optimizer.zero_grad()
    scaler.scale(loss_of(model, rank, step)).backward()
    if rank == 1 and step < 2:
        model[0].weight.grad.fill_(torch.inf)
    scaler.step(optimizer)
    scaler.update()


def part_without_gradient(
    model: nn.Sequential, optimizer: Optimizer, scaler: GradScaler, rank: int, step: int
) -> None:
    """Rank 2 has no gradient for the last layer in its first step."""
    optimizer.zero_grad()
    loss_of(model, rank, step).backward()
    if rank == 2 and step == 0:
        model[2].weight.grad = model[2].bias.grad = None
    optimizer.step()


STEP: dict[str, Step] = {"overflow": overflow_first, "no gradient": part_without_gradient}


def moments(model: nn.Module, optimizer: Optimizer) -> Tensor:
    kept = (optimizer.state.get(p, {}) for p in model.parameters())
    found = [value.flatten() for state in kept for _, value in sorted(state.items())]
    return torch.cat(found) if found else torch.empty(0)


def with_control_variates(rank: int, method: Method) -> tuple[Tensor, Tensor]:
    model, scaler = mlp(), GradScaler("cpu")
    optimizer = ConsensusOptimizer(SGD(model.parameters(), lr=0.1), method, timeout=30)
    for number in range(STEPS):
        overflow_first(model, optimizer, scaler, rank, number)
    variates = [optimizer.state[p]["control_variate"].flatten() for p in model.parameters()]
    return flat(model), torch.cat(variates)


def train_all_ways(
    rank: int, cases: list[tuple[str, str, str]]
) -> dict[tuple[str, ...], tuple[Tensor, Tensor]]:
    outcomes: dict[tuple[str, ...], tuple[Tensor, Tensor]] = {
        ("all",): with_control_variates(rank, local_sgd(1, state="control_variates")),
        ("graph",): with_control_variates(rank, gossip_sgd("complete", state="control_variates")),
    }
    for name, way, what in cases:
        method = METHODS[way]
        step = STEP[what]
        model, scaler = mlp(), GradScaler("cpu")
        inner = MAKE[name](model.parameters())
        optimizer = ConsensusOptimizer(inner, method, timeout=30)
        for number in range(STEPS):
            step(model, optimizer, scaler, rank, number)
        outcomes[name, way, what] = flat(model), moments(model, inner)
    return outcomes


def by_hand(name: str, way: str, what: str) -> list[tuple[Tensor, Tensor]]:
    models, scalers = [mlp() for _ in range(N)], [GradScaler("cpu") for _ in range(N)]
    optimizers = [MAKE[name](model.parameters()) for model in models]
    weights = torch.full((N, N), 1 / N)
    if way == "ring":
        weights = torch.from_numpy(topology("ring").mixing(N).weights.copy()).float()
    for number in range(STEPS):
        for rank in range(N):
            STEP[what](models[rank], optimizers[rank], scalers[rank], rank, number)
        for parameters in zip(*(m.parameters() for m in models), strict=True):
            mix(weights, [p.detach() for p in parameters])
            states = [o.state.get(p, {}) for o, p in zip(optimizers, parameters, strict=True)]
            for key in {"momentum_buffer", "exp_avg", "exp_avg_sq"} & states[0].keys():
                if all(key in state for state in states):
                    mix(weights, [state[key] for state in states])
    return [(flat(m), moments(m, o)) for m, o in zip(models, optimizers, strict=True)]


def mix(weights: Tensor, tensors: list[Tensor]) -> None:
    rows = torch.einsum("ij,j...->i...", weights, torch.stack(tensors))
    for tensor, row in zip(tensors, rows, strict=True):
        tensor.copy_(row)


@pytest.fixture(scope="module")
def ranks(
    request: pytest.FixtureRequest,
) -> list[dict[tuple[str, str, str], tuple[Tensor, Tensor]]]:
    cases = selected(request, product(MAKE, METHODS, STEP), "name", "way", "what")
    return run_ranks(N, train_all_ways, cases)


@pytest.mark.parametrize("what", STEP)
@pytest.mark.parametrize("way", METHODS)
@pytest.mark.parametrize("name", MAKE)
def test_state_that_one_rank_lacks_stays_out_until_all_keep_it(
    ranks: list[dict[tuple[str, str, str], tuple[Tensor, Tensor]]], name: str, way: str, what: str
) -> None:
    for outcome, expected in zip(ranks, by_hand(name, way, what), strict=True):
        for seen, by in zip(outcome[name, way, what], expected, strict=True):
            torch.testing.assert_close(seen, by, rtol=1e-4, atol=1e-6)


@needs()
def test_gossip_too_leaves_out_control_variates_that_one_rank_lacks(
    ranks: list[dict[tuple[str, ...], tuple[Tensor, Tensor]]],
) -> None:
    for outcome in ranks:
        torch.testing.assert_close(outcome["graph",], outcome["all",])


def count_steps_of_a_temperature(rank: int) -> tuple[float, float]:
    temperature = nn.Parameter(torch.tensor(1.0))
    inner = Adam([temperature])
    optimizer = ConsensusOptimizer(inner, local_sgd(2, state="average"), timeout=30)
    for step in range(2):
        temperature.grad = None if rank == 1 and step == 1 else torch.tensor(1.0 + rank)
        optimizer.step()
    state = inner.state[temperature]
    return state["step"].item(), state["exp_avg"].item()


def test_a_parameter_without_axes_averages_its_moments_and_not_its_number_of_steps() -> None:
    (two, first), (one, second) = run_ranks(2, count_steps_of_a_temperature)
    assert (two, one) == (2.0, 1.0)
    assert first == second == pytest.approx((0.1 * 1.9 + 0.2) / 2)
