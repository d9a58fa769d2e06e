"""What crosses the link outside of the steps, in copies of the model, as the sockets count it."""

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, checkpoint
from consensus_opt.prefix import patches
from consensus_opt.prefix.options import read_method
from consensus_opt.rounds.streaming import meter
from consensus_opt.worker.check import MEASUREMENTS
from consensus_opt.worker.handshake import Header
from tests.support.harness import run_ranks
from tests.support.wire import Wire

WIDTH, LAYERS, STEPS = 256, 4, 12
MODEL_BYTES = 4 * LAYERS * WIDTH * (WIDTH + 1)
SMALL = "share=0.00390625"
"""A round then has 1/7,700 of the model's bytes, and hardly counts beside the other messages."""
DEFAULT = f"controlled_streaming({SMALL})"
FAR = f"controlled_streaming({SMALL}, max_bytes='link', exact_mean=False)"
BIT, EIGHT_BITS = 34 / 1024, 260 / 1024
"""The share of fp32 that a block of 256 values takes with its scale."""
HEADER_BYTES = 760
Counts = dict[str, float]


def network(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), lr=1e-4)


def train(
    model: nn.Module, optimizer: Any, steps: int, before_step: Callable[[], Any] = int
) -> None:
    for _ in range(steps):
        x = torch.randn(8, WIDTH)
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        before_step()
        optimizer.step()


@torch.no_grad()
def prune(model: nn.Module) -> None:
    for parameter in model.parameters():
        parameter.view(-1)[::3] = 0


def in_models(wire: Wire) -> Counts:
    return {name: count / MODEL_BYTES for name, count in wire.counts.items()}


def wrapped(rank: int, text: str, folder: Path) -> Counts:
    wire = Wire()

    def start(seed: int) -> tuple[nn.Module, ConsensusOptimizer]:
        model = network(seed)
        torch.manual_seed(100 + rank)
        return model, ConsensusOptimizer(adam(model), read_method(text), model=model)

    def evaluate() -> None:
        with optimizer.averaged():
            pass

    with wire.phase("a start from different seeds"):
        model, optimizer = start(rank)
    with wire.phase("the start"):
        model, optimizer = start(0)
    with wire.phase("an evaluation before training"):
        evaluate()
    with wire.phase("the first step"):
        train(model, optimizer, 1)
    train(model, optimizer, STEPS)
    with wire.phase("ten steps"):
        train(model, optimizer, 10)
    with wire.phase("an evaluation"):
        evaluate()
    with wire.phase("a checkpoint"):
        checkpoint.save(folder, model, optimizer)
    with wire.phase("a write"):
        prune(model)
        train(model, optimizer, 4)
    train(model, optimizer, STEPS)
    with wire.phase("a load of weights"):
        model.load_state_dict(network(1).state_dict())
        train(model, optimizer, 4)
    with wire.phase("a resume"):
        model, optimizer = start(0)
        checkpoint.load(folder, model, optimizer)
        train(model, optimizer, 4)
    with wire.phase("synchronize()"):
        optimizer.synchronize()
    with wire.phase("a checkpoint after that"):
        checkpoint.save(folder, model, optimizer)
    return in_models(wire)


def prefixed(rank: int, text: str) -> Counts:
    patches.start(f"replica-size=auto,method={text.encode().hex()},total-steps=40")
    wire = Wire()

    def start(seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model = DDP(network(seed))
        torch.manual_seed(100 + rank)
        return model, adam(model)

    with wire.phase("a start from different seeds"):
        model, _ = start(rank)
    assert all(map(torch.equal, model.parameters(), network(0).parameters(), strict=True))
    with wire.phase("the start"):
        model, optimizer = start(0)
    train(model, optimizer, STEPS)
    with wire.phase("an evaluation"), torch.no_grad():
        model.eval()(torch.ones(WIDTH))
    with wire.phase("a checkpoint"):
        saved, _ = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    every: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(every, saved)
    torch.testing.assert_close(every[0], every[1], rtol=0, atol=0)
    return in_models(wire)


NOTHING = 0.0
WRAPPED = {
    "a start from different seeds": (1, 1),
    "the start": (NOTHING, NOTHING),
    "an evaluation before training": (NOTHING, NOTHING),
    "the first step": (NOTHING, NOTHING),
    "an evaluation": (1, 2 * BIT),
    "a checkpoint": (1, 2 * BIT),
    "a write": (1, EIGHT_BITS),
    "a load of weights": (1, EIGHT_BITS),
    "a resume": (NOTHING, NOTHING),
    "synchronize()": (1, 1),
    "a checkpoint after that": (NOTHING, NOTHING),
}
"""The copies of the model under ``DEFAULT``, and under ``FAR``."""


def assert_counts(found: Counts, expected: dict[str, tuple[float, float]], column: int) -> None:
    """Headers, samples and a few rounds add up to half a bit per parameter in so small a model."""
    step = found.pop("ten steps") * MODEL_BYTES / 10
    assert HEADER_BYTES < step < HEADER_BYTES + 1000  # a round, a report, and gloo's own framing
    assert found.keys() == expected.keys()
    for name, models in expected.items():
        assert models[column] <= found[name] < models[column] + BIT / 2, name


def both_wrapped(rank: int, folder: Path) -> list[Counts]:
    return [wrapped(rank, text, folder / str(i)) for i, text in enumerate((DEFAULT, FAR))]


def test_the_bytes_of_a_wrapped_optimizer(tmp_path: Path) -> None:
    for column, found in enumerate(run_ranks(2, both_wrapped, tmp_path)[0]):
        assert_counts(found, WRAPPED, column)


@pytest.mark.parametrize("text", ["controlled_streaming", "local_sgd(5)"])
def test_under_the_prefix_only_a_start_from_different_seeds_sends_a_model(text: str) -> None:
    found = run_ranks(2, prefixed, text)[0]
    assert 1 <= found.pop("a start from different seeds") < 1 + BIT / 2
    assert max(found.values()) < BIT / 2, found


def test_a_header_has_the_size_that_the_manual_gives() -> None:
    assert meter.WIDTH == MEASUREMENTS
    assert 8 * len(Header._fields) + 4 * MEASUREMENTS == HEADER_BYTES
