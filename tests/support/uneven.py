"""Ranks that differ in their data, steps or parameters: what one does, and the same by hand."""

import functools
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    PeerError,
    RankMismatchError,
    gossip_sgd,
    local_sgd,
)
from consensus_opt.topology import topology
from tests.support.problems import flat, mlp, train, train_step

METHODS: dict[str, tuple[Method, str | None, int]] = {
    "local_sgd": (local_sgd(1), None, 1),
    "local_sgd_2": (local_sgd(2), None, 2),
    "local_sgd_state": (local_sgd(4, state="average"), None, 4),
    "ring": (gossip_sgd("ring"), "ring", 1),
    "star": (gossip_sgd("star", period=2), "star", 2),
    "one_peer": (gossip_sgd("one_peer_exponential", period=2), "one_peer_exponential", 2),
    "directed": (gossip_sgd("exponential"), "exponential", 1),
    "base": (gossip_sgd("base2"), "base2", 1),
}
BATCHES = {
    "one ends first": (3, 7, 7, 7),
    "all at different steps": (9, 3, 7, 5),
    "one has none": (4, 4, 0, 4),
    "one is left": (1, 6, 0, 2),
    "one lacks the last": (4, 4, 4, 3),
}


def sgd(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def momentum(model: nn.Module, optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """The momentum of each parameter; zeros where a worker has not taken a step."""
    buffers = [optimizer.state.get(p, {}).get("momentum_buffer") for p in model.parameters()]
    pairs = zip(buffers, model.parameters(), strict=True)
    return [torch.zeros_like(p) if buffer is None else buffer for buffer, p in pairs]


def train_uneven(
    rank: int,
    name: str,
    batches: Sequence[int],
    epochs: int = 2,
    **options: Any,
) -> dict[str, Any]:
    """Train epochs of ``batches[rank]`` steps; return parameters and momentum after each."""
    model, seen = mlp(), []
    optimizer = ConsensusOptimizer(sgd(model), METHODS[name][0], **options)
    for epoch in range(epochs):
        with optimizer.join():
            for step in range(batches[rank]):
                train_step(model, optimizer, 100 * epoch + step, rank)
        buffers = momentum(model, optimizer)
        seen.append((flat(model), torch.cat([buffer.flatten() for buffer in buffers])))
    return {
        "seen": seen,
        "clock": optimizer.clock,
        "rounds": optimizer.rounds,
        "exchanges": optimizer.state_dict()["consensus"]["exchanges"],
    }


@functools.cache
def by_hand(name: str, batches: tuple[int, ...], epochs: int = 2) -> dict[str, Any]:
    method, graph, period = METHODS[name]
    models = [mlp() for _ in batches]
    optimizers = [sgd(model) for model in models]
    n, clock, rounds, seen = len(batches), 0, 0, []

    def mix() -> None:
        weights = np.full((n, n), 1 / n)
        if graph is not None:
            weights = topology(graph).mixing(n, rounds).weights.copy()
        rows = torch.from_numpy(weights).float()
        groups = [[list(m.parameters()) for m in models]]
        if method.state == "average" and all(optimizer.state for optimizer in optimizers):
            groups.append([momentum(m, o) for m, o in zip(models, optimizers, strict=True)])
        with torch.no_grad():
            for tensors in (t for group in groups for t in zip(*group, strict=True)):
                mixed = torch.einsum("ij,j...->i...", rows, torch.stack(tensors))
                for tensor, row in zip(tensors, mixed, strict=True):
                    tensor.copy_(row)

    for epoch in range(epochs):
        for step in range(max(batches)):
            for rank in range(n):
                if step < batches[rank]:
                    train_step(models[rank], optimizers[rank], 100 * epoch + step, rank)
            clock += 1
            if clock % period == 0:
                mix()
                rounds += 1
        pairs = zip(models, optimizers, strict=True)
        seen.append([(flat(m), torch.cat([b.flatten() for b in momentum(m, o)])) for m, o in pairs])
    return {"seen": seen, "clock": clock, "rounds": rounds}


def assert_as_by_hand(outcomes: list[dict[str, Any]], name: str, batches: tuple[int, ...]) -> None:
    expected = by_hand(name, batches)
    for rank, outcome in enumerate(outcomes):
        assert (outcome["clock"], outcome["rounds"]) == (expected["clock"], expected["rounds"])
        assert outcome["exchanges"] == outcome["rounds"]
        for epoch, (parameters, momentum) in enumerate(outcome["seen"]):
            for seen, by in zip((parameters, momentum), expected["seen"][epoch][rank], strict=True):
                torch.testing.assert_close(seen, by, rtol=1e-4, atol=1e-6)


def stop_with_the_first(rank: int, period: int, batches: Sequence[int]) -> dict[str, Any]:
    model, stopped = mlp(), []
    optimizer = ConsensusOptimizer(sgd(model), local_sgd(period), timeout=20)
    for epoch in range(2):
        taken = 0
        with optimizer.join("stop"):
            for step in range(batches[rank]):
                train_step(model, optimizer, 100 * epoch + step, rank)
                taken += 1
        stopped.append((taken, optimizer.clock))
    return {"stopped": stopped, "distance": optimizer.consensus_distance()}


def leave_early(rank: int, name: str) -> tuple[str, str]:
    """Rank 1 takes two steps fewer and goes to other work."""
    model = mlp()
    optimizer = ConsensusOptimizer(sgd(model), METHODS[name][0], timeout=2)
    try:
        train(model, optimizer, range(4 if rank == 1 else 8), rank)
        if name == "local_sgd" and rank == 1:
            optimizer.synchronize()
    except (PeerError, RankMismatchError) as error:
        return type(error).__name__, str(error)
    if rank == 1:
        time.sleep(8)
    return "", "nothing"


def skip_a_step(rank: int, name: str) -> tuple[int, int, str]:
    """Rank 1 meets a NaN in its third batch and does not step; all end with the mean."""
    model = mlp()
    optimizer = ConsensusOptimizer(sgd(model), METHODS[name][0], timeout=3)
    text = "nothing"
    try:
        for step in range(6):
            if not (rank == 1 and step == 2):
                train_step(model, optimizer, step, rank)
        optimizer.synchronize()
    except (PeerError, RankMismatchError) as error:
        text = str(error)
    return optimizer.clock, optimizer.rounds, text


def add_a_group_alone(rank: int) -> tuple[str, float]:
    """Rank 1 of a ring of six changes its parameters; return the error and how long it took."""
    optimizer = ConsensusOptimizer(sgd(mlp()), gossip_sgd("ring"), timeout=60)
    optimizer.step()
    if rank == 1:
        optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(3))]})
    start = time.monotonic()
    with pytest.raises(RankMismatchError) as raised:
        train(mlp(), optimizer, range(8))
    return str(raised.value), time.monotonic() - start
