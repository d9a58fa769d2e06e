"""Tests of Horovod's broadcasts of weights and state in the middle of training."""

import copy
import warnings
from contextlib import nullcontext
from typing import Any

import torch

from consensus_opt import controlled_streaming, local_sgd
from tests.engines.horovod.habits import is_identical_on_all_ranks
from tests.engines.horovod.rank import FOUR, TWO, hvd, on_ranks, sgd, wrap
from tests.engines.horovod.surface import WITH_STATE
from tests.support.problems import flat, mlp, same, train

METHODS = (*WITH_STATE, local_sgd(2, state="control_variates"))


def started(method: Any, momentum: float) -> tuple[torch.nn.Module, Any]:
    """Two workers, in the middle of a period or with a round in flight."""
    model = mlp()
    optimizer = wrap(sgd(model, momentum=momentum), method, replica_size=hvd.size() // 2)
    train(model, optimizer, range(3), hvd.rank())
    return model, optimizer


def methods() -> Any:
    return METHODS if hvd.size() == 2 else [controlled_streaming(share=0.25)]


def assert_trains_on(model: torch.nn.Module, optimizer: Any, clock: int) -> None:
    train(model, optimizer, range(3), hvd.rank())
    rows = hvd.allgather_object(flat(model))
    assert hvd.size() == 2 or (same(rows[0], rows[1]) and same(rows[2], rows[3]))
    optimizer.synchronize_models()
    assert optimizer.clock == clock


@on_ranks(TWO, FOUR)
def test_a_broadcast_of_the_state_in_training_changes_the_rate_and_no_state_of_the_method() -> None:
    for method in methods():
        ends = []
        for is_broadcast in False, True:
            model, optimizer = started(method, momentum=0.0)
            for root, block in (0, nullcontext), (hvd.size() - 1, optimizer.averaged):
                with block():
                    if hvd.rank() == root or not is_broadcast:
                        optimizer.param_groups[0]["lr"] /= 2
                    if is_broadcast:
                        hvd.broadcast_optimizer_state(optimizer, root)
                with warnings.catch_warnings():
                    warnings.filterwarnings("error", "state_dict")  # a broadcast saves no model
                    train(model, optimizer, range(2), hvd.rank())
            ends.append(flat(model))
            optimizer.transport.wait_for_round()
        assert same(*ends), method


@on_ranks(TWO, FOUR)
def test_training_goes_on_after_a_broadcast_of_weights_and_momentum() -> None:
    for method in methods():
        model, optimizer = started(method, momentum=0.9)
        hvd.broadcast_parameters(model.state_dict(), 1)
        assert is_identical_on_all_ranks(flat(model))
        assert_trains_on(model, optimizer, 6)
        model, optimizer = copy.deepcopy((model, optimizer))
        train(model, optimizer, range(3), hvd.rank())
        hvd.elastic.TorchState(model, optimizer).sync()
        momenta = [state["momentum_buffer"] for state in optimizer.state.values()]
        assert is_identical_on_all_ranks([flat(model), momenta])
        assert_trains_on(model, optimizer, 12)


@on_ranks(TWO, FOUR)
def test_a_checkpoint_that_one_rank_loads_in_training_is_replaced_by_the_roots_state() -> None:
    for method in methods():
        for root, clock in (0, 3), (1, 5):
            model, optimizer = started(method, momentum=0.9)
            saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
            train(model, optimizer, range(2), hvd.rank())
            if hvd.rank() == 0:
                model.load_state_dict(saved[0])
                optimizer.load_state_dict(saved[1])
            hvd.broadcast_parameters(model.state_dict(), root)
            hvd.broadcast_optimizer_state(optimizer, root)
            assert_trains_on(model, optimizer, clock + 3)


@on_ranks()
def test_the_state_is_broadcast_in_eval_before_the_first_step() -> None:
    model = mlp()
    optimizer = wrap(sgd(model, lr=0.1 + hvd.rank()), controlled_streaming())
    optimizer.eval()
    hvd.broadcast_optimizer_state(optimizer, 0)
    optimizer.train()
    assert optimizer.param_groups[0]["lr"] == 0.1
    assert_trains_on(model, optimizer, 3)
