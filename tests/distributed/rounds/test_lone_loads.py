"""What one rank loads alone moves the ranks of its node no further apart than under DDP.

The script has a collective call of its own in each step, so a rank that is out of step deadlocks.
"""

from __future__ import annotations

import copy
import warnings
from functools import cache
from itertools import product
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt import RankMismatchError
from tests.support.harness import run_ranks
from tests.support.nodes import METHODS, Node, on
from tests.support.thoroughness import LONG


def saved(node: Node) -> Any:
    return copy.deepcopy((node.model.state_dict(), node.optimizer.state_dict()))


def load(node: Node, checkpoint: Any) -> None:
    node.model.load_state_dict(checkpoint[0])
    node.optimizer.load_state_dict(copy.deepcopy(checkpoint[1]))


def reload(node: Node) -> None:
    load(node, saved(node))


def broadcast(node: Node) -> None:
    for p in node.model.parameters():
        dist.broadcast(p.data, 0)


@cache
def undisturbed(name: str) -> Tensor:
    return Node(name).train(9).values()


def assert_as_if_nothing_had_happened(node: Node, name: str) -> None:
    assert torch.equal(node.values(), undisturbed(name))


def its_own_checkpoint_changes_no_bit(name: str) -> None:
    node = Node(name).train(3).train(3, on((0,), reload)).train(3, on((1, 2), reload))
    assert_as_if_nothing_had_happened(node, name)


def a_reset_changes_no_bit(name: str) -> None:
    node = Node(name).train(3).train(6, on((3,), lambda node: node.optimizer.reset_memory()))
    assert_as_if_nothing_had_happened(node, name)


def an_evaluation_may_follow(name: str) -> None:
    node = Node(name).train(4)
    on((0,), reload)(node)
    with node.optimizer.averaged():
        assert node.gap() == 0
    assert max(node.train(5).gaps) == 0


def the_best_weights_and_a_broadcast(name: str) -> None:
    node = Node(name).train(2)
    best = saved(node)[0]
    on((0,), lambda node: node.model.load_state_dict(best))(node.train(6))
    broadcast(node)
    assert max(node.train(5).gaps) == 0


def an_earlier_step_leaves_the_clock(name: str) -> None:
    node = Node(name).train(3)
    earlier = saved(node)[1]["consensus"]
    node.train(2)
    if node.rank == 1:
        node.optimizer.load_state_dict({"consensus": earlier})
        with pytest.warns(UserWarning, match="state of step 3: not all ranks of this node"):
            node.train(1)
    assert_as_if_nothing_had_happened(node.train(9 - len(node.gaps)), name)


def a_resume_moves_all_clocks(name: str) -> None:
    weights, state = saved(Node(name).train(5))
    node = Node(name)
    on((0,), lambda node: load(node, (weights, {"consensus": state["consensus"]})))(node)
    broadcast(node)
    assert max(node.train(9).gaps) == 0
    assert node.optimizer.clock == 14


def a_load_on_all_ranks_counts_after_an_error(name: str) -> None:
    node = Node(name).train(5)
    checkpoint = saved(node)
    node.optimizer.zero_grad()
    with pytest.raises(RankMismatchError):
        node.optimizer.mean_of(0) if node.rank % 2 else [node.optimizer.step() for _ in range(4)]
    load(node, checkpoint)
    assert_as_if_nothing_had_happened(node.train(4), name)


def a_rate_on_the_second_ranks_leaves_all_in_step(name: str) -> None:
    node = Node(name).train(3)
    node.optimizer.param_groups[0]["lr"] *= 0.1 if node.rank % 2 else 1
    steering: list[Any] = [None] * 4
    dist.all_gather_object(steering, repr(node.train(9).optimizer.workers.steering))
    assert len(set(steering)) == 1


def a_cleared_optimizer_leaves_all_in_step(name: str) -> None:
    node = Node(name).train(3)
    on((3,), lambda node: node.optimizer.state.clear())(node)
    node.optimizer.zero_grad()
    node.optimizer.step()  # without gradients it makes no new state before the round
    assert node.train(5).optimizer.clock == 9


CASES = [
    its_own_checkpoint_changes_no_bit,
    the_best_weights_and_a_broadcast,
    a_reset_changes_no_bit,
    an_evaluation_may_follow,
    an_earlier_step_leaves_the_clock,
    a_resume_moves_all_clocks,
    a_load_on_all_ranks_counts_after_an_error,
    a_rate_on_the_second_ranks_leaves_all_in_step,
    a_cleared_optimizer_leaves_all_in_step,
]


def run_cases(rank: int) -> None:
    warnings.simplefilter("ignore")
    for (i, name), (j, case) in product(enumerate(METHODS), enumerate(CASES)):
        if i and (i + j) % 4 and not LONG:  # the recommended method meets all cases
            continue
        try:
            case(name)
        except BaseException as error:
            raise AssertionError(f"{case.__name__}, {name}") from error


def test_a_load_on_one_rank_splits_no_node() -> None:
    run_ranks(4, run_cases, timeout=240)
