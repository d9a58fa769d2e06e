"""``controlled_streaming()`` against ``rounds/reference.py``, bitwise after every step.

A sign depends on last bits, so a tolerance would have to be as wide as the distance between the
workers. The reference rounds where the package does, and the comparison is exact.
"""

import math
from collections.abc import Callable
from functools import partial

import pytest
import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, RoundRecord, StackedTransport, controlled_streaming
from consensus_opt.rounds import reference
from consensus_opt.rounds.monitoring.data_skew import GradientSketch

SIZES = 1100, 256, 7, 700, 600
STEPS = 101
ONE_BIT = 600
"""So many bytes hold one exchange of the model in one bit, and not two."""
ADAM = partial(torch.optim.Adam, foreach=False)
ADAMW = partial(torch.optim.AdamW, weight_decay=0.1, foreach=False)
RMSPROP = partial(torch.optim.RMSprop, alpha=0.995, foreach=False)
"""The reference does not rescale alpha or beta2, and neither does the package from 0.995 on."""
SGD = partial(torch.optim.SGD, momentum=0.9, foreach=False)
STEADY = [0.01] * STEPS
DECAYING = [0.01 * 0.9**step for step in range(STEPS)]
WARMED_UP = [0.01 * min((step + 1) / 10, 0.97 ** (step - 9)) for step in range(STEPS)]
RESTARTED = [0.01 * 0.85 ** (step % 88) for step in range(STEPS)]


class Workers:
    """Noisy gradients of a bowl. One tensor is masked, and one has outliers."""

    def __init__(self, n: int, inner: Callable[..., torch.optim.Optimizer]) -> None:
        self.generator = torch.Generator().manual_seed(n)
        start = [torch.randn(k, generator=self.generator) for k in SIZES]
        self.x = nn.ParameterList(each.repeat(n, 1) for each in start)
        self.optimizer = inner(self.x.parameters(), lr=0.01)
        self.decay = self.optimizer.defaults["weight_decay"]

    def values(self) -> Tensor:
        return torch.cat(list(self.x), 1).detach()

    def step(self, at: Tensor, lr: float) -> None:
        gradients = 0.1 * at + torch.randn(at.shape, generator=self.generator)
        for p, gradient in zip(self.x, gradients.split(SIZES, 1), strict=True):
            p.grad = gradient.clone()
        self.x[3].grad[:, 200:600:3] = 0
        self.x[4].grad[:, ::300] *= 30
        self.optimizer.param_groups[0]["lr"] = lr
        self.optimizer.step()

    def update(self, x: Tensor, at: Tensor, lr: float, shortfall: float) -> Tensor:
        self.optimizer.param_groups[0]["weight_decay"] = self.decay / shortfall
        for p, values in zip(self.x, x.split(SIZES, 1), strict=True):
            p.data.copy_(values)
        self.step(at, lr)
        return self.values()


class FixedShare(reference.Control):
    """That of ``controlled_streaming(share=share, translate=False)``, which has no target."""

    def __init__(self, share: float) -> None:
        super().__init__(math.nan)
        self.level = share if share <= 1 else 1 + math.ceil(share)

    def steer(self, distance: float, target: float) -> float:
        """Keep the level."""
        return target


def ring(n: int) -> Tensor:
    return sum(torch.eye(n).roll(shift, 0) for shift in (-1, 0, 1)) / 3


def in_steps(target: float, **options: object) -> dict:
    return {"target": target, "translate": False, **options}


def control_of(options: dict, messages: reference.Messages, normalizes: bool) -> reference.Control:
    if "share" in options:
        return FixedShare(options["share"])
    if "target" in options:
        return reference.Control(options["target"], max_bits=1 if "max_bytes" in options else 4)
    return reference.DefaultControl(messages, normalizes, options.get("tolerance", 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "inner", "rates", "options", "waits"),
    [
        pytest.param(2, ADAMW, WARMED_UP, {}, {0}, id="AdamW, 2 workers"),
        pytest.param(8, ADAMW, WARMED_UP, {}, {0, 1}, id="AdamW, 8 workers"),
        pytest.param(8, RMSPROP, STEADY, {"delay": 3}, {0, 1}, id="RMSprop, 8 workers"),
        pytest.param(2, SGD, RESTARTED, {}, {0, 1}, id="SGD, 2 workers"),
        pytest.param(3, SGD, RESTARTED, {"delay": 1}, {0, 1}, id="SGD, 3 workers"),
        pytest.param(5, ADAMW, WARMED_UP, {"topology": "ring"}, {0, 1}, id="AdamW on a ring"),
        pytest.param(2, ADAMW, WARMED_UP, {"tolerance": 0.5}, {0}, id="tolerance, AdamW"),
        pytest.param(3, SGD, RESTARTED, {"tolerance": 2}, {0, 1}, id="tolerance, SGD"),
        pytest.param(3, SGD, DECAYING, {"share": 0.25}, {0}, id="share"),
        pytest.param(2, SGD, DECAYING, {"share": 3}, {3}, id="share, blocking"),
        pytest.param(2, SGD, RESTARTED, in_steps(0.33, max_bytes=ONE_BIT), {0, 1}, id="max_bytes"),
        pytest.param(8, ADAM, RESTARTED, in_steps(2.2, delay=1), {0}, id="target, Adam"),
        pytest.param(2, SGD, DECAYING, in_steps(0.33), {0, 1, 2, 3}, id="target, 2 workers"),
        pytest.param(3, SGD, RESTARTED, in_steps(0.33, delay=3), {0, 1, 2, 4}, id="target, 3"),
        pytest.param(
            5, SGD, DECAYING, in_steps(0.33, topology="ring"), {0, 1, 2}, id="target, ring"
        ),
    ],
)
@pytest.mark.filterwarnings("ignore:the consensus distance is")
def test_many_rounds_follow_the_reference(
    n: int, inner: Callable, rates: list[float], options: dict, waits: set[int]
) -> None:
    ours = Workers(n, inner)
    plain = Workers(n, inner)
    records: list[RoundRecord] = []
    ours.optimizer = ConsensusOptimizer(
        ours.optimizer,
        controlled_streaming(**options),
        transport=StackedTransport(n),
        telemetry=records.append,
    )
    messages = reference.Messages(plain.values(), SIZES, ring(n) if "topology" in options else None)
    control = control_of(options, messages, normalizes=inner is not SGD)

    def update(x: Tensor, at: Tensor, lr: float, shortfall: float) -> Tensor:
        x = plain.update(x, at, lr, shortfall)
        if isinstance(control, reference.DefaultControl):
            sketch = GradientSketch()
            sketch.add({str(i): p.grad for i, p in enumerate(plain.x)}, of_all=len(SIZES))
            control.note_gradients(sketch.take(), next(schedule))
        return x

    schedule = iter(rates)
    steps = reference.controlled_streaming(
        plain.values(), messages, control, update, rates, options.get("delay", 2)
    )
    expected = []
    for lr, (x, *decisions) in zip(rates, steps, strict=True):
        ours.step(ours.values(), lr)
        assert torch.equal(ours.values(), x), f"step {ours.optimizer.clock}"
        expected.append(decisions)

    found = [
        [r.share, r.exchanges * r.is_awaited, r.distance, r.target or math.nan] for r in records[1:]
    ]
    assert len(found) >= STEPS - 1  # the last round may be in flight
    assert found == [pytest.approx(each, rel=1e-12, nan_ok=True) for each in expected[: len(found)]]
    assert waits <= {exchanges for _, exchanges, _, _ in found}
