"""Tests of Horovod's habits: the arguments of its optimizer, and its broadcast of the state."""

from typing import Any

import pytest
import torch
from torch import nn

from consensus_opt import ConsensusOptimizer, consensus_control, local_sgd, streaming
from consensus_opt.transports import SoloTransport
from tests.engines.horovod.rank import (
    FOUR_OVER_MPI,
    MEAN,
    TIMEOUT,
    TWO,
    by_hand,
    hvd,
    on_ranks,
    usual,
    wrap,
)
from tests.support.problems import embedding, flat, mlp, same, train


def is_identical_on_all_ranks(value: Any) -> bool:
    return all(same(value, other) for other in hvd.allgather_object(value))


@on_ranks()
def test_arguments_for_an_allreduce_of_gradients_are_refused_with_advice_that_fits() -> None:
    fp16 = {"compression": hvd.Compression.fp16}
    for text, options in {
        "^compression .* compress='bf16' to the method$": fp16
        | {"method": consensus_control("ring")},
        "^compression .* has compress='fp16' already$": fp16 | {"method": streaming()},
        "^op .* leave it out$": {"op": hvd.Adasum},
        "^op .* multiply the loss": {"op": hvd.Sum},
        "^gradient_predivide_factor ": {"gradient_predivide_factor": 2.0},
    }.items():
        with pytest.raises(ValueError, match=text):
            wrap(usual()[1], **options)


@on_ranks()
def test_arguments_in_horovods_order_are_accepted() -> None:
    model, inner = usual()
    arguments = (hvd.Compression.none, 2, hvd.Average, 1.0, 0, 2, True, hvd.global_process_set)
    optimizer = hvd.DistributedOptimizer(
        inner, model.named_parameters(), *arguments, method=MEAN, timeout=TIMEOUT
    )
    train(model, optimizer, range(2), hvd.rank())
    torch.testing.assert_close(flat(model), by_hand(usual, steps=2, period=1))


@on_ranks()
def test_synchronize_models_makes_all_equal() -> None:
    model, inner = usual()
    optimizer = wrap(inner, local_sgd(100))
    train(model, optimizer, range(3), hvd.rank())
    assert optimizer.consensus_distance() > 1e-3
    optimizer.synchronize_models()
    assert optimizer.consensus_distance() < 1e-6
    assert optimizer.rounds == 0


@on_ranks(TWO, FOUR_OVER_MPI)
def test_broadcast_optimizer_state_steps_no_clock_on_new_ranks() -> None:
    """What an elastic reset leaves: rank 0 has Adam's state, the others are new."""
    model = mlp()
    inner = torch.optim.Adam(model.parameters(), lr=0.01)
    optimizer = wrap(inner)
    if hvd.rank() == 0:
        train(model, inner, range(3))
    hvd.broadcast_parameters(model.state_dict(), 0)
    hvd.broadcast_optimizer_state(optimizer, 0)
    assert is_identical_on_all_ranks([state["exp_avg"] for state in inner.state.values()])
    assert [float(state["step"]) for state in inner.state.values()] == [3.0] * 4
    assert optimizer.clock == 0


@on_ranks()
def test_what_rank_0_has_loaded_is_broadcast_with_its_clock_and_moves_no_parameter() -> None:
    assert_resumes(mlp(), lambda p: torch.optim.AdamW(p, weight_decay=0.5), 1)
    assert_resumes(embedding(), torch.optim.SparseAdam, 1)


def assert_resumes(model: nn.Module, make: Any, replica_size: int) -> None:
    """Rank 0 loads a state in which a parameter without gradients has no entry."""
    unused = nn.Parameter(torch.ones(3))
    held = [*model.parameters(), unused]
    if hvd.rank() == 0:
        alone = ConsensusOptimizer(make(held), local_sgd(4), transport=SoloTransport())
        train(model, alone, range(3))
    optimizer = wrap(make(held), local_sgd(4), broadcast=False, replica_size=replica_size)
    if hvd.rank() == 0:
        optimizer.load_state_dict(alone.state_dict())
    hvd.broadcast_parameters(model.state_dict(), 0)
    start = flat(model)
    hvd.broadcast_optimizer_state(optimizer, 0)
    assert same([flat(model), unused], [start, torch.ones(3)])
    assert {optimizer.clock, *(float(state["step"]) for state in optimizer.state.values())} == {3}
    train(model, optimizer, [3], hvd.rank())
    assert is_identical_on_all_ranks(flat(model))
    assert optimizer.rounds == 1
