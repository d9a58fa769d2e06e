"""The optimizer's state dict: loaded on other ranks, in other dtypes, and by fused optimizers."""

import copy
import io
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, Adam, AdamW

from consensus_opt import (
    ConsensusOptimizer,
    GradientNorm,
    KeepBelow,
    Method,
    StackedTransport,
    consensus_control,
    local_sgd,
)
from tests.support.harness import run_ranks
from tests.support.problems import flat, mlp, random_rows, same, train


def save_on_rank_0(rank: int) -> tuple[bytes, Tensor]:
    model = mlp(seed=rank)
    optimizer = ConsensusOptimizer(Adam(model.parameters()), local_sgd(4), timeout=60)
    train(model, optimizer, range(6), rank)
    with optimizer.averaged():
        mean = flat(model)
    if rank != 0:
        return b"", mean
    file = io.BytesIO()
    with torch.no_grad():
        torch.save(optimizer.state_dict(), file)
    return file.getvalue(), mean


def load_everywhere(rank: int, saved: bytes, mean: Tensor) -> tuple[dict[str, Any], Tensor]:
    model = mlp(seed=rank)
    nn.utils.vector_to_parameters(mean.clone(), model.parameters())
    optimizer = ConsensusOptimizer(Adam(model.parameters()), local_sgd(4), timeout=60)
    optimizer.load_state_dict(torch.load(io.BytesIO(saved), weights_only=True))
    loaded = copy.deepcopy(optimizer.state_dict())
    train(model, optimizer, [6, 7], rank)
    return loaded, flat(model)


def test_R068_the_state_of_rank_0_loads_on_every_rank_and_the_period_goes_on() -> None:
    saved, mean = run_ranks(2, save_on_rank_0)[0]
    expected = torch.load(io.BytesIO(saved), weights_only=True)
    outcomes = run_ranks(2, load_everywhere, saved, mean)
    for loaded, end in outcomes:
        assert same(loaded["state"], expected["state"])
        assert loaded["consensus"]["clock"] == 6
        assert same(end, outcomes[0][1])  # step 8 was a round


def test_R111_numbers_that_bf16_cannot_hold_come_back_in_their_own_dtype() -> None:
    method: Method = consensus_control("ring", target=GradientNorm())
    parameter = nn.Parameter(random_rows(4, 8, dtype=torch.bfloat16))
    inner = SGD([parameter], lr=0.1)
    optimizer = ConsensusOptimizer(
        inner, method, transport=StackedTransport(4), broadcast=False, total_steps=100
    )
    for _ in range(3):
        optimizer.zero_grad()
        (parameter.float().square().sum() * (1 + 2**-12)).backward()
        optimizer.step()
    file = io.BytesIO()
    torch.save(optimizer.state_dict(), file)
    file.seek(0)
    twin = copy.deepcopy(optimizer)
    twin.load_state_dict(torch.load(file, weights_only=True))
    own, loaded = (o.state_dict()["consensus"] for o in (optimizer, twin))
    assert same(own, loaded)
    assert isinstance(optimizer.method.control, KeepBelow)


def test_R112_a_fused_optimizer_loads_by_its_own_rules_and_takes_the_next_step() -> None:
    """``step`` is a tensor of a fused optimizer, and its place is what the inner one says."""
    model, bare_model = mlp(), mlp()
    bare = AdamW(bare_model.parameters(), fused=True)
    wrapped = ConsensusOptimizer(AdamW(model.parameters(), fused=True), local_sgd(2))
    for trained, optimizer in ((bare_model, bare), (model, wrapped)):
        train(trained, optimizer, range(2))
        optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        train(trained, optimizer, [2])
    assert same(flat(model), flat(bare_model))
    (state, *_), (bare_state, *_) = wrapped.state.values(), bare.state.values()
    assert same(state["step"], bare_state["step"])
    assert state["step"].device == bare_state["step"].device
