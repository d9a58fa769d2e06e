"""Random scripts of passes, reads, writes, saves and loads, with plain DDP as the oracle.

What is equal on all ranks under DDP has to be equal under the prefix, and near DDP's values.
"""

import copy
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.nn.utils import parameters_to_vector

from tests.prefix.test_local_steps import are_equal, batch
from tests.prefix.test_rule import INPUTS, has_local_steps, restart
from tests.support.engines import closing_groups
from tests.support.harness import run_ranks
from tests.support.thoroughness import LONG

SEEDS = range(60 if LONG else 10)
METHODS = ["dppf(2, lam=0.001)", "local_sgd(3)"]
STEPS = 14
RATE = 0.002
"""So small that all steps together move a weight far less than any write does."""
TOLERANCE = 2 * STEPS * RATE


class Script:
    """Each action returns what it has read, if anything. They act on a drawn weight."""

    def __init__(self, rank: int, seed: int) -> None:
        torch.manual_seed(seed)
        self.rank = rank
        self.model = nn.Sequential(nn.Linear(16, 24), nn.Tanh(), nn.Linear(24, 16))
        self.ddp = DDP(self.model)
        self.optimizer = torch.optim.Adam(self.model.parameters(), RATE)
        self.average = copy.deepcopy(self.model).requires_grad_(False)
        self.saved = copy.deepcopy(self.model.state_dict())
        self.batches = 0

    def accumulate(self, _: Any = None) -> None:
        inputs = batch(self.batches)
        self.batches += 1
        with torch.enable_grad():
            (self.ddp(inputs) - inputs).square().mean().backward()

    def evaluate(self, _: Any) -> Tensor:
        outputs = self.model.eval()(INPUTS)
        self.model.train()
        return outputs / 10  # it sums the errors of many weights

    def read_weight(self, weight: Tensor) -> Tensor:
        return weight.detach().T.clone() if weight.dim() == 2 else weight + 0

    def read_all(self, _: Any) -> Tensor:
        return parameters_to_vector(self.model.parameters())

    def read_alone(self, weight: Tensor) -> None:
        if self.rank == 0:
            weight.norm().item()
            self.model.state_dict()

    def update_average(self, _: Any) -> Tensor:
        torch._foreach_lerp_(list(self.average.parameters()), list(self.model.parameters()), 0.3)
        return parameters_to_vector(self.average.parameters())

    def evaluate_average(self, _: Any) -> Tensor:
        kept = [each.clone() for each in self.model.parameters()]
        self.model.load_state_dict(self.average.state_dict())
        outputs = self.evaluate(None)
        for each, values in zip(self.model.parameters(), kept, strict=True):
            each.data.copy_(values)
        return outputs

    def save(self, _: Any) -> Tensor:
        self.saved = copy.deepcopy(self.model.state_dict())
        return parameters_to_vector(self.saved.values())

    def load(self, _: Any) -> None:
        self.model.load_state_dict(self.saved)

    def mask(self, weight: Tensor) -> None:
        weight.data[..., ::3] = 0

    def clamp(self, weight: Tensor) -> None:
        weight.clamp_(-0.1, 0.1)

    def shrink(self, weight: Tensor) -> None:
        weight.data = weight.data * 0.5

    def perturb(self, weight: Tensor) -> None:
        weight.add_(torch.randn_like(weight), alpha=0.2)

    def reset(self, weight: Tensor) -> None:
        nn.init.uniform_(weight, -0.3, 0.3)


READS = ["evaluate", "read_weight", "read_all", "read_alone", "update_average", "evaluate_average"]
ACTIONS = [*READS, *READS, "save", "load", "mask", "clamp", "shrink", "perturb", "reset"]


def run(rank: int, seed: int) -> list[tuple[str, Tensor, bool]]:
    """Return each read of a drawn script, and whether all ranks have got the same."""
    random = Random(seed)
    script = Script(rank, seed)
    weights = list(script.model.parameters())

    def draw(names: list[str]) -> list[tuple[Callable[[Tensor], Any], Tensor]]:
        drawn = random.choices(names, k=random.randrange(4))
        return [(getattr(script, name), random.choice(weights)) for name in drawn]

    habits = draw([*READS, "mask", "clamp"])
    found = []
    for step in range(STEPS):
        script.optimizer.zero_grad()
        script.accumulate()
        between = [*draw(READS), (script.accumulate, weights[0])] if step % 4 == 3 else []
        update = (lambda _: script.optimizer.step(), weights[0])
        for action, weight in *between, update, *habits, *draw(ACTIONS):
            with torch.no_grad():
                result = action(weight)
            if result is not None:
                found.append((f"{action.__name__} in step {step}", result, are_equal(result)))
    return found


def plain_and_prefixed(rank: int) -> dict[int, Any]:
    plain = {seed: run(rank, seed) for seed in closing_groups(SEEDS)}
    found = {}
    for seed in closing_groups(SEEDS):
        restart(METHODS[seed % 2], steps=1000)
        found[seed] = plain[seed], run(rank, seed), has_local_steps()
    return found


@pytest.fixture(scope="module")
def runs() -> dict[int, Any]:
    return run_ranks(2, plain_and_prefixed, timeout=600)[0]


@pytest.mark.parametrize("seed", SEEDS)
def test_each_read_is_equal_on_all_ranks_and_near_that_of_ddp(runs: Any, seed: int) -> None:
    plain, ours, stays_local = runs[seed]
    assert stays_local
    for (name, expected, is_equal), (_, result, stays_equal) in zip(plain, ours, strict=True):
        assert is_equal, name
        assert stays_equal, name
        assert (result - expected).abs().max() < TOLERANCE, name
