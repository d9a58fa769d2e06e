"""One training with every method, by real ranks and by as many stacked workers."""

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.func import functional_call

from consensus_opt import (
    ConsensusOptimizer,
    Leader,
    Method,
    StackedTransport,
    controlled_streaming,
    diloco,
    dppf,
    easgd,
    gossip_sgd,
    local_sgd,
    mgrawa,
    post_local,
    quadratic_sync,
    streaming,
)
from consensus_opt.methods.schedules import Linear

STEPS = 12
ONE_BIT = {
    "controlled_adam": controlled_streaming(),
    "controlled_sgd": controlled_streaming(),
    "controlled_ring": controlled_streaming(topology="ring"),
    "one_bit_delay": streaming(3, compress="1bit", delay=3),
}
METHODS: dict[str, Method] = {
    **ONE_BIT,
    "local_sgd": local_sgd(3),
    "ring": gossip_sgd("ring"),
    "ring_twice": gossip_sgd("ring", period=2, exchanges=2),
    "one_peer": gossip_sgd("one_peer_exponential"),
    "base": gossip_sgd("base2", period=2),
    "dppf": dppf(alpha=0.2, lam=0.3, period=2),
    "dppf_ring": dppf(alpha=0.2, lam=Linear(0.3), period=2, topology="ring"),
    "post_local": post_local(until=4, period=4),
    "quadratic_sync": quadratic_sync(0.1, min_period=2),
    "lsgd": dppf(2, alpha=0.3, lam=0.1, average=Leader()),
    "mgrawa": mgrawa(2),
    "easgd": easgd(2),
    "diloco": diloco(3),
    "variates": gossip_sgd("ring", 2, state="control_variates"),
    "overlap": gossip_sgd("one_peer_exponential", overlap=True),
    "delay": dppf(3, alpha=0.2, lam=0.1, delay=2),
    "int8": local_sgd(2, compress="int8"),
    "int8_ring": gossip_sgd("ring", compress="int8"),
    "bf16_ring": gossip_sgd("ring", compress="bf16", overlap=True),
}
SAME_BITS = {
    *ONE_BIT,
    *("ring", "ring_twice", "one_peer", "base", "variates"),
    *("overlap", "bf16_ring"),
}


def assert_same(name: str, ranks: Tensor, stacked: Tensor) -> None:
    """Assert that real ranks are where stacked workers are."""
    if name in SAME_BITS or len(ranks) == 1:
        assert torch.equal(ranks, stacked), name
    else:  # a sum in another order may turn how a number is rounded to 8 bits
        atol = 1e-3 if "int8" in name else 1e-7
        torch.testing.assert_close(ranks, stacked, rtol=1e-5, atol=atol)


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 4))


def batch(rank: int, step: int) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(1000 * rank + step)
    return torch.randn(8, 6, generator=generator), torch.randint(0, 4, (8,), generator=generator)


def loss_of(model: Callable[[Tensor], Tensor], rank: int, step: int) -> Tensor:
    x, y = batch(rank, step)
    return nn.functional.cross_entropy(model(x), y)


def sgd(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9, nesterov=True)


def inner_of(name: str, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=0.01) if name.endswith("adam") else sgd(parameters)


def train_rank(rank: int, name: str) -> Tensor:
    model = make_model()
    inner = inner_of(name, list(model.parameters()))
    optimizer = ConsensusOptimizer(inner, METHODS[name], total_steps=STEPS, timeout=30)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss = loss_of(model, rank, step)
        loss.backward()
        optimizer.report_loss(loss)
        optimizer.step()
    ended = torch.cat([p.detach().flatten() for p in model.parameters()])
    optimizer.mean_of(0)  # no message stays in flight
    return ended


def train_stacked(name: str, n: int) -> Tensor:
    """Each tensor is stacked by itself, because tensors share no block of signs."""
    model = make_model()
    stacked = {k: nn.Parameter(torch.stack(n * [p.detach()])) for k, p in model.named_parameters()}
    inner = inner_of(name, list(stacked.values()))
    optimizer = ConsensusOptimizer(
        inner, METHODS[name], transport=StackedTransport(n), total_steps=STEPS
    )
    for step in range(STEPS):
        optimizer.zero_grad()
        losses = []
        for rank in range(n):
            weights = {key: rows[rank] for key, rows in stacked.items()}
            losses += [loss_of(partial(functional_call, model, weights), rank, step)]
            losses[-1].backward()
        optimizer.report_loss(torch.stack(losses))
        optimizer.step()
    return torch.cat([rows.detach().flatten(1) for rows in stacked.values()], 1)
