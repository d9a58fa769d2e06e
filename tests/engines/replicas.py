"""``replica_size`` on four ranks without DDP, against a plain loop; Horovod and MPI share these.

Each check asserts on the ranks. ``wrap(inner, method, **options)`` makes the optimizer, and
``workers`` are the ranks that it should group.
"""

import copy
import pickle
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint as recompute

from consensus_opt import RankMismatchError, checkpoint, controlled_streaming, local_sgd, streaming
from consensus_opt.backends.node import NodeTransport
from tests.support import one_bit
from tests.support.problems import average_by_hand, batch, flat, loss_of, mlp, same, train

Wrap = Callable[..., Any]
Workers = Sequence[Sequence[int]]
PAIRS = ((0, 1), (2, 3))


class Branches(nn.Module):
    """Has a layer that is recomputed, one that is unfrozen late, and one that is never used."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.last, self.rare, self.late = mlp(0, 6, 6), mlp(1), mlp(2), mlp(3)
        self.unused, self.table = nn.Linear(2, 2), nn.EmbeddingBag(10, 3, sparse=True)
        self.late.requires_grad_(False)

    def loss(self, rank: int, number: int) -> Tensor:
        x, y = batch(rank, number)
        output = recompute(self.last, self.first(x), use_reentrant=True) + self.late(x)
        if rank == 1:
            output = output + self.rare(x) + self.table(y.view(-1, 1))
        return nn.functional.cross_entropy(output, y)

    def dense(self) -> list[Tensor]:
        return [p for p in self.parameters() if p is not self.table.weight]


def sgd(model: Branches) -> torch.optim.SGD:
    decayed = {"params": model.dense(), "weight_decay": 0.1, "momentum": 0.9}
    return torch.optim.SGD([decayed, {"params": [model.table.weight]}], lr=0.1)


def accumulate_and_clip(model: Branches, optimizer: Any, ranks: Sequence[int], step: int) -> None:
    model.late.requires_grad_(step >= 2)
    optimizer.zero_grad()
    for number in 2 * step, 2 * step + 1:
        for rank in ranks:
            (model.loss(rank, number) / len(ranks)).backward()
    nn.utils.clip_grad_norm_(model.dense(), 0.5)
    optimizer.step()


def follows_a_plain_loop(
    wrap: Wrap, rank: int, workers: Workers = PAIRS, inside: type = NodeTransport
) -> None:
    own = next(number for number, ranks in enumerate(workers) if rank in ranks)
    models = [Branches() for _ in workers]
    plain = [sgd(model) for model in models]
    for step in range(5):
        for model, optimizer, ranks in zip(models, plain, workers, strict=True):
            accumulate_and_clip(model, optimizer, ranks, step)
        if step % 2:
            average_by_hand(models)
    optimizer = wrap(sgd(model := Branches()), local_sgd(2))
    for step in range(5):
        accumulate_and_clip(model, optimizer, [rank], step)
        if step == 2:
            model, optimizer = copy.deepcopy((model, optimizer))
    assert (optimizer.transport.rank, optimizer.transport.size) == (own, len(workers))
    assert_close(flat(model), flat(models[own]))
    assert model.unused.weight.grad is None
    assert type(optimizer.transport.inside) is type(optimizer.transport.gradients) is inside
    assert all(same(row, flat(model)) for row in optimizer.transport.inside.gather(flat(model)))


def operations_of_a_step(wrap: Wrap, rank: int, log: list[Any]) -> dict[str, list[Any]]:
    """Return what is added to a log by a backward pass, and by a step with its round."""
    model = mlp()
    optimizer = wrap(torch.optim.AdamW(model.parameters()), controlled_streaming(share=1))
    train(model, optimizer, range(3), rank)
    optimizer.transport.wait_for_round()
    log.clear()
    loss_of(model, rank, 3).backward()
    seen = {"backward": log.copy()}
    log.clear()
    optimizer.step()
    optimizer.transport.wait_for_round()
    assert not torch.distributed.is_initialized()
    return seen | {"step": log.copy()}


def starts_from_rank_0(wrap: Wrap, rank: int) -> None:
    """Also where the ranks of a worker differ, and where all ranks are one worker."""
    for size in 2, 4:
        model, appended = mlp(rank), mlp(rank + 4)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        wrap(inner, local_sgd(9), model=model, replica_size=size).models.append(appended)
        assert same(flat(model), flat(mlp(0)))
        assert same(flat(appended), flat(mlp(4)))


def agrees_on_overflow(wrap: Wrap, rank: int) -> None:
    model, scaler = mlp(), torch.amp.GradScaler("cpu", init_scale=8.0)
    optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), local_sgd(9))
    scaler.scale(loss_of(model, rank, 0) * (torch.inf if rank == 1 else 1.0)).backward()
    scaler.step(optimizer)
    scaler.update()
    assert (scaler.get_scale(), same(flat(model), flat(mlp()))) == (
        (4.0, True) if rank < 2 else (8.0, False)
    )
    optimizer.backward_passes_per_step = 2
    scaler.scale(loss_of(model, rank, 1)).backward()
    with pytest.raises(RuntimeError, match="after 1 backward passes, and backward_passes_per_step"):
        scaler.step(optimizer)


def averages_what_is_left_in_step(wrap: Wrap, rank: int) -> None:
    """Odd ranks have no batch, even ones fewer than announced; then a pickled copy steps."""
    model, expected = mlp(), mlp()
    optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), local_sgd(9))
    optimizer.backward_passes_per_step = 2
    for step in range(2):
        optimizer.zero_grad()
        if rank % 2 == 0:
            loss_of(model, rank, step).backward()
        optimizer.step()
        model, optimizer = pickle.loads(pickle.dumps((model, optimizer)))
    train(expected, torch.optim.SGD(expected.parameters(), lr=0.05), range(2), rank - rank % 2)
    assert_close(flat(model), flat(expected))


def resumes_a_round_in_flight(wrap: Wrap, rank: int, folder: Path) -> None:
    """Rounds run in a thread while gradients are averaged; BatchNorm's buffers are per rank."""

    def start() -> tuple[nn.Module, Any]:
        model = nn.Sequential(nn.BatchNorm1d(6), mlp())
        return model, wrap(torch.optim.AdamW(model.parameters()), streaming(), model=model)

    (model, optimizer), (resumed, other) = start(), start()
    train(model, optimizer, range(3), rank)
    with optimizer.averaged():
        mean = model[0].running_mean.clone()
    seen = sum(0.9 ** (2 - s) * 0.1 * batch(r, s)[0].mean(0) for r in range(4) for s in range(3))
    assert_close(mean, seen / 4)
    checkpoint.save(folder, model, optimizer)
    checkpoint.load(folder, resumed, other)
    train(model, optimizer, range(3, 6), rank)
    train(resumed, other, range(3, 6), rank)
    assert same(flat(resumed), flat(model))


def resumes_as_simulated(wrap: Wrap, worker: int, workers: int, *cases: str) -> None:
    """Run these cases of one bit; tests/distributed runs them all."""
    with mock.patch.object(one_bit, "CASES", {name: one_bit.CASES[name] for name in cases}):
        one_bit.assert_as_simulated(wrap, worker, workers)


def names_mistakes(wrap: Wrap, rank: int) -> None:
    inner = torch.optim.SGD((model := mlp()).parameters(), lr=0.1)
    with pytest.raises(ValueError, match=r"replica_size is 8, and the job has 4 ranks.* 1, 2, 4"):
        wrap(inner, local_sgd(9), replica_size=8)
    optimizer = wrap(inner, local_sgd(9))
    loss_of(model, rank, 0).backward()
    with pytest.raises(RankMismatchError, match="gradients of different steps"):
        optimizer.step() if rank % 2 else loss_of(model, rank, 1).backward()
