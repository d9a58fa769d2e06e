"""What torch's global modes do to what the package makes for itself.

It does not follow ``torch.set_default_device``: on the meta device, which holds no data, anything
that did would fail. And what is laid out in ``torch.inference_mode()`` can be trained after it.
"""

from contextlib import nullcontext

import torch
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    GradientNorm,
    Method,
    consensus_control,
    dppf,
    gossip_sgd,
    local_sgd,
)
from tests.support.harness import run_ranks
from tests.support.problems import flat, mlp, same

PHI = GradientNorm(0.5, 0.9)
METHODS: dict[str, Method] = {
    "mean": local_sgd(2, state="average"),
    "gossip": gossip_sgd("ring", state="quasi_global"),
    "dppf": dppf(alpha=0.3, lam=0.2, period=2),
    "control": consensus_control("ring", PHI, (0.0, 1.0)),
}


def train(method: Method, rank: int, elsewhere: bool) -> Tensor:
    model = mlp()
    inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    with torch.device("meta") if elsewhere else nullcontext():
        optimizer = ConsensusOptimizer(inner, method, model=model, timeout=30)
        with optimizer.join():
            for step in range(5 + rank):
                set_gradients(model, 10 * step + rank)
                optimizer.step()
        with optimizer.averaged():
            mean = flat(model).clone()
        numbers = [optimizer.consensus_distance(), optimizer.mean_of(float(rank))]
        optimizer.synchronize()
    return torch.cat([mean, flat(model), torch.tensor(numbers)])


def set_gradients(model: nn.Module, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    for p in model.parameters():
        p.grad = torch.randn(p.shape, generator=generator, device="cpu")


def train_all(rank: int) -> dict[str, tuple[Tensor, Tensor]]:
    return {
        name: (train(method, rank, True), train(method, rank, False))
        for name, method in METHODS.items()
    }


def test_training_is_the_same_whatever_the_default_device() -> None:
    for outcome in run_ranks(3, train_all):
        for name, (elsewhere, here) in outcome.items():
            assert same(elsewhere, here), name


def evaluate_first(rank: int) -> dict[str, bool]:
    same_bits = {}
    for name, method in METHODS.items():
        ends = []
        for mode in (torch.inference_mode, torch.no_grad):
            model = mlp()
            inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
            optimizer = ConsensusOptimizer(inner, method, model=model, timeout=30)
            with torch.no_grad():
                model[0].bias.add_(rank)
            with mode():
                with optimizer.averaged():
                    mean = model(torch.ones(1, 6)).clone()
                distance = optimizer.consensus_distance()
            for step in range(5):
                set_gradients(model, 10 * step + rank)
                optimizer.step()
                with mode(), optimizer.averaged():
                    pass
            optimizer.zero_grad()
            model(torch.ones(1, 6)).sum().backward()
            with mode():
                optimizer.synchronize()
            ends.append(torch.cat([mean.flatten(), flat(model), torch.tensor([distance])]))
        same_bits[name] = same(*ends)
    return same_bits


def test_what_is_evaluated_first_in_inference_mode_can_be_trained_after_it() -> None:
    for outcome in run_ranks(3, evaluate_first):
        assert outcome == dict.fromkeys(METHODS, True)
