"""SparseLoCo and torchft's Streaming DiLoCo compute what plain statements of them do."""

import math
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean, pstdev

import pytest
import torch
from torch import Tensor, nn

from benchmarks.common import tasks
from benchmarks.real_size import far_rivals, jobs, text
from benchmarks.real_size.jobs import TASKS
from benchmarks.real_size.rivals import Contender
from benchmarks.real_size.sparseloco import SparseLoCo
from benchmarks.real_size.streaming_diloco import split
from tests.benchmarks.test_network import as_root  # noqa: F401

TILES = {(128, 192): (64, 64), (70, 3, 5, 5): (35, 25), (130,): (1, 26), (1,): (1, 1)}
"""The shapes of some tensors, and those of their tiles."""
STEPS = 10
HELD_OUT = 16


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


def plain_round(shared: Tensor, own: list[Tensor], errors: Tensor, over_senders: bool) -> None:
    """Change one tensor's shared weights, and the workers' errors."""
    messages = []
    for weights, error in zip(own, errors, strict=True):
        error[:] = 0.95 * error + (shared - weights)
        messages.append(plain_message(error, density=1 / 32))
        for at, value in messages[-1].items():
            as_matrix(error)[at] -= value
    for at in set().union(*messages):
        values = [message[at] for message in messages if at in message]
        as_matrix(shared)[at] -= sum(values) / len(values if over_senders else messages)


@pytest.mark.parametrize("over_senders", [False, True])
def test_rounds_of_sparseloco_follow_its_plain_statement(over_senders: bool) -> None:
    torch.manual_seed(0)
    shared = [torch.randn(shape) for shape in TILES]
    errors = [torch.zeros(3, *shape) for shape in TILES]
    models = [deepcopy(shared) for _ in range(3)]
    for model in models:
        model[1] = model[1].to(memory_format=torch.channels_last)
    workers = [SparseLoCo(model, 1 / 32, over_senders) for model in models]
    for _ in range(3):
        for number, shape in enumerate(TILES):
            common = torch.randn(shape)
            own = [model[number].add_(common + torch.randn(shape) ** 3) for model in models]
            plain_round(shared[number], own, errors[number], over_senders)
        messages = [worker.send() for worker in workers]
        for worker in workers:
            worker.receive(messages)
        torch.testing.assert_close(models[0], shared, rtol=0, atol=1e-4)
        torch.testing.assert_close(models[1:], [models[0]] * 2, rtol=0, atol=0)


def test_a_message_has_14_bits_for_an_entry_and_four_levels_for_a_tensor() -> None:
    weights = [torch.ones(128, 192), torch.ones(130)]
    worker = SparseLoCo(weights, 1 / 32, over_senders=True)
    message = worker.send()
    assert message.nbytes == math.ceil((6 * 128 + 5) * 14 / 8) + 2 * 4 * 4
    worker.receive([message])
    assert all(each.eq(1).all() for each in weights), "weights that have not moved stay"


def train(models: list[nn.Module], after_step: Callable[[int], None]) -> None:
    """Take the local steps of a real job with seed 0."""
    optimizers = [text.optimizer(model.parameters()) for model in models]
    for step, batch in enumerate(text.batches(0, STEPS)):
        shares = (each.chunk(len(models)) for each in batch)
        for model, optimizer, inputs, targets in zip(models, optimizers, *shares, strict=True):
            optimizer.param_groups[0]["lr"] = text.LR * text.lr_factor(step, STEPS)
            optimizer.zero_grad()
            tasks.loss(model(inputs), targets).backward()
            nn.utils.clip_grad_norm_(model.parameters(), text.CLIP)
            optimizer.step()
        with torch.no_grad():
            after_step(step + 1)


def equal_models(count: int) -> list[nn.Module]:
    torch.manual_seed(0)
    model = text.model()
    return [deepcopy(model) for _ in range(count)]


def held_out_loss(model: nn.Module) -> float:
    inputs, targets = text.held_out(HELD_OUT)
    return tasks.loss(model(inputs), targets).item()


@pytest.fixture
def run(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[Contender], dict]:
    """Runs a short job between two nodes, which evaluates after half of its steps too."""
    request.getfixturevalue("as_root")
    task = replace(TASKS["gpt"], epochs=2, iterations=STEPS // 2, val=4, test=HELD_OUT)
    monkeypatch.setitem(TASKS, "gpt", task)
    monkeypatch.setattr(jobs, "ENVIRONMENT", {})  # with it, each process would import torch anew
    return lambda contender: jobs.run(contender.job("gpt", seed=0), tmp_path)


def test_a_job_of_sparseloco_has_a_round_in_each_period_and_at_its_end(run: Callable) -> None:
    found = run(far_rivals.sparseloco(period=4, one_in=8, over_senders=True))
    models = equal_models(2)
    workers = [SparseLoCo(model.parameters(), 1 / 8, over_senders=True) for model in models]

    def after_step(step: int) -> None:
        if step in (4, 8, 10):
            messages = [worker.send() for worker in workers]
            for worker in workers:
                worker.receive(messages)

    train(models, after_step)
    assert found["loss"] == pytest.approx(held_out_loss(models[0]), abs=1e-3)
    assert found["sent"] == pytest.approx(3 * TASKS["gpt"].parameters / 8 * 14 / 8, rel=0.05)


def test_a_job_of_torchft_follows_the_plain_statement_of_streaming_diloco(run: Callable) -> None:
    found = run(far_rivals.streaming_diloco(period=8, lr=0.7, momentum=0.5, mixing=0.25))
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
    assert found["loss"] == pytest.approx(held_out_loss(shared), abs=1e-3)
    charged = found["sent"] / jobs.Job.of(found).credit
    assert charged == pytest.approx(5 / 4 * TASKS["gpt"].parameters, rel=0.05), "a byte for each"
