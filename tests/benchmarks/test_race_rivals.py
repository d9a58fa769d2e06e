"""SparseLoCo and torchft's Streaming DiLoCo compute what plain statements of them do."""

import math
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from itertools import product
from statistics import fmean, pstdev

import pytest
import torch
from torch import Tensor, nn

from benchmarks.race import jobs, task, tuning
from benchmarks.race.nodes import SPARSELOCO, TORCHFT
from benchmarks.race.sparseloco import SparseLoCo, coded_bits
from benchmarks.race.streaming_diloco import split
from tests.benchmarks.test_network import as_root  # noqa: F401

TILES = {(128, 192): (64, 64), (70, 3, 5, 5): (35, 25), (130,): (1, 26), (1,): (1, 1)}
"""The shapes of some tensors, and those of their tiles."""
STEPS = 6


def plain_message(error: Tensor, density: float) -> dict[tuple[int, int], float]:
    """Return the decoded value for each row and column that a worker sends."""
    height, width = TILES[error.shape]
    rows = as_matrix(error).tolist()
    kept = {}
    for top, left in product(range(0, len(rows), height), range(0, len(rows[0]), width)):
        tile = product(range(top, top + height), range(left, left + width))
        ranked = sorted(tile, key=lambda at: -abs(rows[at[0]][at[1]]))
        count = max(1, round(density * len(ranked)))
        kept |= {(row, column): rows[row][column] for row, column in ranked[:count]}
    mean = fmean(kept.values())
    step = 1.5 * pstdev(kept.values()) or 1
    codes = {at: min(max(round((value - mean) / step + 2), 0), 3) for at, value in kept.items()}
    levels = {
        code: fmean(kept[at] for at in kept if codes[at] == code) for code in {*codes.values()}
    }
    return {at: levels[code] for at, code in codes.items()}


def as_matrix(tensor: Tensor) -> Tensor:
    return tensor.view(len(tensor) if tensor.ndim > 1 else 1, -1)


def plain_round(shared: Tensor, own: list[Tensor], errors: Tensor, outer_lr: float) -> None:
    """Change one tensor's shared weights, and the workers' errors."""
    messages = []
    for weights, error in zip(own, errors, strict=True):
        error[:] = 0.95 * error + (shared - weights)
        messages.append(plain_message(error, density=1 / 32))
        for at, value in messages[-1].items():
            as_matrix(error)[at] -= value
    for at in set().union(*messages):
        values = [message[at] for message in messages if at in message]
        as_matrix(shared)[at] -= outer_lr * fmean(values)


@pytest.mark.parametrize("outer_lr", [1.0, 0.6])
def test_rounds_of_sparseloco_follow_its_plain_statement(outer_lr: float) -> None:
    torch.manual_seed(0)
    shared = [torch.randn(shape) for shape in TILES]
    errors = [torch.zeros(3, *shape) for shape in TILES]
    models = [deepcopy(shared) for _ in range(3)]
    for model in models:
        model[1] = model[1].to(memory_format=torch.channels_last)
    workers = [SparseLoCo(model, 1 / 32, outer_lr) for model in models]
    for _ in range(3):
        for number, shape in enumerate(TILES):
            common = torch.randn(shape)
            own = [model[number].add_(common + torch.randn(shape) ** 3) for model in models]
            plain_round(shared[number], own, errors[number], outer_lr)
        messages = [worker.send() for worker in workers]
        for worker in workers:
            worker.receive(messages)
        torch.testing.assert_close(models[0], shared, rtol=0, atol=1e-4)
        torch.testing.assert_close(models[1:], [models[0]] * 2, rtol=0, atol=0)


def test_a_message_has_14_bits_for_an_entry_and_four_levels_for_a_tensor() -> None:
    weights = [torch.ones(128, 192), torch.ones(130)]
    worker = SparseLoCo(weights, 1 / 32, outer_lr=1)
    message = worker.send()
    assert message.nbytes == math.ceil((6 * 128 + 5) * 14 / 8) + 2 * 4 * 4
    worker.receive([message])
    assert all(each.eq(1).all() for each in weights), "weights that have not moved stay"


def test_coded_places_take_the_entropy_of_a_tile() -> None:
    assert coded_bits(1 / 4096) == 14, "a single place has nothing to gain"
    assert coded_bits(1 / 32) == pytest.approx(6.4 + 2, abs=0.05)


def train(models: list[nn.Module], after_step: Callable[[int], None]) -> None:
    """Take the local steps of a real trial."""
    optimizers = [task.optimizer(model.parameters()) for model in models]
    for step, batch in enumerate(task.batches(tuning.SEED, STEPS, len(models))):
        for model, optimizer, sequences in zip(models, optimizers, batch, strict=True):
            optimizer.param_groups[0]["lr"] = tuning.LR * task.lr_factor(step, STEPS)
            optimizer.zero_grad()
            task.loss(model, sequences).backward()
            nn.utils.clip_grad_norm_(model.parameters(), task.CLIP)
            optimizer.step()
        with torch.no_grad():
            after_step(step + 1)


def equal_models(count: int) -> list[nn.Module]:
    torch.manual_seed(tuning.SEED)
    model = task.model()
    return [deepcopy(model) for _ in range(count)]


@pytest.fixture
def run(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[..., dict]:
    """Runs a short trial between two nodes."""
    request.getfixturevalue("as_root")
    monkeypatch.setattr(jobs, "ENVIRONMENT", {})  # with it, each process would import torch anew
    return lambda method, **settings: jobs.run(
        replace(tuning.trial(method, **settings), steps=STEPS)
    )


def test_a_job_of_sparseloco_has_a_round_in_each_period_and_at_its_end(run: Callable) -> None:
    found = run(SPARSELOCO, period=4, one_in=8, outer_lr=0.8)
    models = equal_models(2)
    workers = [SparseLoCo(model.parameters(), 1 / 8, outer_lr=0.8) for model in models]

    def after_step(step: int) -> None:
        if step in (4, 6):
            messages = [worker.send() for worker in workers]
            for worker in workers:
                worker.receive(messages)

    train(models, after_step)
    assert found["loss"] == pytest.approx(task.held_out_loss(models[0]), abs=1e-3)
    message = task.PARAMETERS / 8 * coded_bits(1 / 8) / 8
    assert found["bytes"] == pytest.approx(2 * message, rel=0.05)


def test_a_job_of_torchft_follows_the_plain_statement_of_streaming_diloco(run: Callable) -> None:
    found = run(TORCHFT, period=8, outer_lr=0.7, momentum=0.5, mixing=0.25)
    shared, *models = equal_models(3)
    fragments = [split(list(model.parameters()), 4) for model in (shared, *models)]
    outer = torch.optim.SGD(shared.parameters(), lr=0.7, momentum=0.5, nesterov=True)

    def after_step(step: int) -> None:
        """An odd step sends a fragment, and the next one applies it."""
        tensors = list(zip(*(each[(step - 1) // 2 % 4] for each in fragments), strict=True))
        if step % 2:
            for weights, first, second in tensors:
                weights.grad = weights - (first + second) / 2
            return
        outer.step()
        outer.zero_grad()
        for weights, *own in tensors:
            for each in own:
                each.copy_(0.25 * each + 0.75 * weights)

    train(models, after_step)
    assert found["loss"] == pytest.approx(task.held_out_loss(shared), abs=1e-3)
    sent = sum(weights.numel() for fragment in fragments[0][:3] for weights in fragment)
    assert found["bytes"] == pytest.approx(sent / 2, rel=0.05), "4 bits for each"
