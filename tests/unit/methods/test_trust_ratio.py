"""LARS is recognized under any name, and other optimizers that scale whole tensors are not."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, optim

from consensus_opt.advice import UNDER_PREFIX
from consensus_opt.rounds.extensions.trust_ratio import TrustRatio

Scale = Callable[[Tensor, Tensor], Any]


class Scaled(optim.Optimizer):
    """SGD with momentum, after ``scale(weights, gradient)`` has multiplied each gradient."""

    def __init__(self, parameters: Any, scale: Scale, lr: float = 0.5, **settings: Any) -> None:
        super().__init__(parameters, {"lr": lr, "momentum": 0.9, "weight_decay": 0.01, **settings})
        self.scale = scale

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        (group,) = self.param_groups
        for p in group["params"]:
            gradient = p.grad + group["weight_decay"] * p
            velocity = self.state[p].setdefault("velocity", torch.zeros_like(p))
            velocity.mul_(group["momentum"]).add_(self.scale(p, gradient) * gradient)
            p.sub_(group["lr"] * velocity)


class Clipper:
    """LARC as a wrapper: it scales the gradients, and then lets another optimizer step."""

    def __init__(self, inner: optim.Optimizer) -> None:
        self.optim = inner
        self.share = 0.02

    def step(self) -> None:
        (group,) = self.optim.param_groups
        for p in group["params"]:
            p.grad *= min(1, self.share * p.detach().norm() / p.grad.norm() / group["lr"])
        self.optim.step()


def ratio(weights: Tensor, gradient: Tensor) -> Tensor:
    return 0.001 * weights.norm(dim=-1, keepdim=True) / gradient.norm(dim=-1, keepdim=True)


def tensors(count: int) -> list[Tensor]:
    torch.manual_seed(0)
    return [(torch.randn(300 * k) / k**2).requires_grad_() for k in range(1, count + 1)]


def is_found(optimizer: Any, warms_up: bool = False) -> bool | None:
    """Take steps, of which the first has a learning rate of 0 in a warm-up."""
    found = TrustRatio(optimizer)
    (group,) = optimizer.param_groups
    lr = group["lr"]
    for step in range(16):
        group["lr"] = lr * step if warms_up else lr
        for p in group["params"]:
            p.grad = torch.randn_like(p)
        if found.is_found is None:
            found.note_gradients(())
            optimizer.step()
            found.judge(1.0)
    return found.is_found


@pytest.fixture
def under_prefix() -> Iterator[None]:
    UNDER_PREFIX.set()
    yield
    UNDER_PREFIX.clear()


@pytest.mark.parametrize("warms_up", [False, True])
@pytest.mark.parametrize(("count", "settings"), [(1, {"zeta": 0.001}), (3, {})])
def test_the_updates_show_a_trust_ratio(count: int, settings: Any, warms_up: bool) -> None:
    assert is_found(Scaled(tensors(count), ratio, **settings), warms_up)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize(
    "scale",
    [
        lambda x, g: 0.3,
        lambda x, g: 1 / g.norm(),
        lambda x, g: 0.01 / g.square().mean().sqrt(),
        lambda x, g: 0.01 / g.abs(),
        lambda x, g: 0.001 * x.norm() / g.sign().norm() / g.abs(),
    ],
    ids=["SGD", "normalized", "normalized by value", "signs", "signs with a trust ratio"],
)
def test_other_scales_are_no_trust_ratio(scale: Scale, count: int) -> None:
    assert is_found(Scaled(tensors(count), scale, eta=0.001)) is False


@pytest.mark.parametrize(
    ("name", "settings", "expected"),
    [
        ("FusedLARS", {}, True),
        ("LarcSGD", {}, True),
        ("Own", {"lars_coefficient": 0.02}, True),
        ("Scalars", {"eta": 0.001}, None),
        ("LARC", {"betas": (0.9, 0.99)}, False),
        ("Lamb", {"betas": (0.9, 0.99), "trust_ratio": 1.0}, False),
    ],
)
def test_clear_names_decide_at_once(name: str, settings: Any, expected: bool | None) -> None:
    optimizer = type(name, (Scaled,), {})(tensors(1), ratio, **settings)
    assert TrustRatio(optimizer).is_found is expected


@pytest.mark.usefixtures("under_prefix")
def test_the_prefix_finds_a_wrapper_around_the_optimizer_that_it_sees() -> None:
    inner = optim.SGD(tensors(2), lr=1.0)
    scheduler = optim.lr_scheduler.StepLR(inner, 10, gamma=0.02)
    assert TrustRatio(scheduler.optimizer).is_found is False
    wrapper = Clipper(inner)
    found = TrustRatio(inner)
    inner.register_step_pre_hook(lambda *_: found.note_gradients(()))
    for p in inner.param_groups[0]["params"]:
        p.grad = torch.randn_like(p)
    wrapper.step()
    found.judge(1.0)
    assert found.is_found
