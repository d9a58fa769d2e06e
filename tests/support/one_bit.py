"""``controlled_streaming()`` under any backend: bitwise identical to its simulation."""

import copy
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, StackedTransport, controlled_streaming, dppf

SIZES, STEPS, SAVED_AT = (1500, 5, 0, 700), 14, 8
ADAM, SGD = partial(torch.optim.Adam, lr=0.01), partial(torch.optim.SGD, lr=0.01, momentum=0.9)
CASES = {
    "in the background": (controlled_streaming(target=6, delay=3), ADAM),
    "waiting": (controlled_streaming(), SGD),
    "ring": (controlled_streaming(topology="ring"), ADAM),
    "DPPF": (dppf(2, stream=True, lam=0.01), SGD),
}
Wrap = Callable[..., Any]


def start(wrap: Wrap, name: str, batch: tuple[int, ...] = ()) -> tuple[nn.Module, Any]:
    (method, inner), model = CASES[name], nn.ParameterList(torch.ones(*batch, k) for k in SIZES)
    optimizer = wrap(inner(model.parameters()), method=method)
    optimizer.total_steps = STEPS
    return model, optimizer


def train(model: nn.Module, optimizer: Any, workers: list[int], steps: Iterable[int]) -> Tensor:
    """Return the parameters after these steps."""
    for step in steps:
        generators = (torch.Generator().manual_seed(100 * m + step) for m in workers)
        rows = torch.stack([torch.randn(sum(SIZES), generator=each) for each in generators])
        for p, gradient in zip(model.parameters(), rows.split(SIZES, 1), strict=True):
            p.grad = gradient.reshape(p.shape).clone()
        optimizer.step()
    return torch.cat(list(model.parameters()), -1).detach()


def simulated(name: str, workers: int) -> Tensor:
    wrap = partial(ConsensusOptimizer, transport=StackedTransport(workers))
    return train(*start(wrap, name, (workers,)), list(range(workers)), range(STEPS))


def assert_as_simulated(wrap: Wrap, worker: int, workers: int) -> None:
    """A whole run with an evaluation, and one that resumes while several rounds are in flight."""
    for name in CASES:
        model, optimizer = whole = start(wrap, name)
        train(model, optimizer, [worker], range(SAVED_AT))
        saved = copy.deepcopy([each.state_dict() for each in whole])
        with optimizer.averaged():
            pass
        ends = [train(model, optimizer, [worker], range(SAVED_AT, STEPS))]
        optimizer.mean_of(0)
        for each, state in zip(resumed := start(wrap, name), saved, strict=True):
            each.load_state_dict(state)
        ends.append(train(*resumed, [worker], range(SAVED_AT, STEPS)))
        resumed[1].mean_of(0)
        assert torch.equal(*ends), name
        assert torch.equal(ends[0], simulated(name, workers)[worker]), name
    stacked = partial(ConsensusOptimizer, transport=StackedTransport(workers))
    expected = estimated_mean(stacked, list(range(workers)), (workers,))
    assert torch.equal(estimated_mean(wrap, [worker]), expected[worker])


def estimating(wrap: Wrap) -> Wrap:
    return lambda inner, method: wrap(inner, method=replace(method, exact_mean=False))


def estimated_mean(wrap: Wrap, workers: list[int], batch: tuple[int, ...] = ()) -> Tensor:
    """Return the first tensor of the mean with ``exact_mean=False``, in the first case."""
    model, optimizer = start(estimating(wrap), next(iter(CASES)), batch)
    train(model, optimizer, workers, range(SAVED_AT))
    with optimizer.averaged():
        return model[0].detach().clone()
