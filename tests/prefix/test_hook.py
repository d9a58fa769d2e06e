"""``quantized_hook``, which a script registers itself."""

import gc
import io
import pickle
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import (
    ConsensusOptimizer,
    QuantizedState,
    quantized_gradients,
    quantized_hook,
)
from tests.support.launchers import Checks
from tests.support.problems import flat, mlp
from tests.support.quantized import follows_the_reference, start, step
from tests.support.shared_jobs import run_selected

CHECKS = Checks()


def hooked(model: nn.Module, inner: Any, state: Any = None, **options: Any) -> tuple[DDP, Any]:
    ddp = DDP(model, **{"bucket_cap_mb": 0.004, **options})
    ddp.register_comm_hook(state or QuantizedState(), quantized_hook)
    return ddp, inner


def trained(wrap: Any, rank: int) -> torch.Tensor:
    model, ddp, optimizer = start(wrap)
    for number in range(4):
        step(ddp, optimizer, rank, number)
    return flat(model)


@CHECKS.add
def it_follows_the_reference(rank: int) -> None:
    follows_the_reference(hooked, rank, 4, 1)
    in_pairs = QuantizedState(bits=8, replica_size=2)
    follows_the_reference(partial(hooked, state=in_pairs, static_graph=True), rank, 2, 2, bits=8)


@CHECKS.add
def it_gives_the_bits_of_the_wrapped_optimizer(rank: int) -> None:
    def wrapped(model: nn.Module, inner: Any) -> tuple[DDP, Any]:
        ddp, method = DDP(model), quantized_gradients()
        return ddp, ConsensusOptimizer(inner, method, model=ddp, replica_size=2)

    state = QuantizedState(replica_size=2)
    assert torch.equal(trained(partial(hooked, state=state), rank), trained(wrapped, rank))


@CHECKS.add
def a_pickled_state_resumes_bitwise_and_a_new_wrapper_keeps_the_residuals(rank: int) -> None:
    whole = trained(hooked, rank)
    for carry, is_exact in (
        (lambda state: pickle.loads(pickle.dumps(state)), True),
        (lambda state: state, True),
        (lambda _: QuantizedState(), False),
    ):
        state = pickle.loads(pickle.dumps(QuantizedState()))  # as ddp_spawn sends it
        model, ddp, optimizer = start(partial(hooked, state=state))
        for number in range(4):
            if number == 2:
                del ddp
                gc.collect()
                ddp, _ = hooked(model, None, carry(state))
            step(ddp, optimizer, rank, number)
        assert torch.equal(flat(model), whole) == is_exact


@CHECKS.add
def a_pickled_wrapper_names_nothing_of_ours(rank: int) -> None:
    _, ddp, optimizer = start(hooked)
    step(ddp, optimizer, rank, 0)
    torch.save(ddp, file := io.BytesIO())
    assert b"consensus_opt" not in file.getvalue()


@CHECKS.add
def a_sub_group_averages_by_itself(rank: int) -> None:
    pair, _ = dist.new_subgroups(2)
    follows_the_reference(partial(hooked, process_group=pair), rank % 2, 2, 1)
    state = QuantizedState(replica_size=2)
    with pytest.raises((ValueError, RuntimeError), match="spans only 2; leave it out"):
        trained(partial(hooked, state=state, process_group=pair), rank)


@CHECKS.add
def a_rank_with_other_options_is_named(rank: int) -> None:
    state = QuantizedState(bits=8, replica_size=4 if rank == 2 else 1)
    with pytest.raises(RuntimeError, match=r"rank 2 has .*replica_size=4, and the others have"):
        trained(partial(hooked, state=state), rank)


@CHECKS.add
def two_wrappers_cannot_share_a_state(rank: int) -> None:
    state = QuantizedState()
    first, second = (
        hooked(each, torch.optim.SGD(each.parameters()), state) for each in (mlp(), mlp())
    )
    step(*first, rank, 0)
    step(*second, rank, 0)
    with pytest.raises(RuntimeError, match="give each DDP a state of its own"):
        step(*first, rank, 1)


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    return run_selected(request, 4, CHECKS)


@pytest.mark.parametrize("name", CHECKS)
def test_on_four_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text


def test_bad_arguments_raise_at_once() -> None:
    with pytest.raises(ValueError, match="4 or 8"):
        QuantizedState(bits=3)
    with pytest.raises(TypeError, match='replica_size=8 or "node"'):
        QuantizedState(replica_size="nodes")
