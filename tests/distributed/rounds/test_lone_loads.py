"""What one rank loads alone moves the ranks of its node no further apart than under DDP.

The script has a collective call of its own in each step, so a rank that is out of step deadlocks.
"""

import copy
import warnings
from functools import cache
from itertools import product
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt import (
    ConsensusOptimizer,
    Method,
    RankMismatchError,
    controlled_streaming,
    gossip_sgd,
    local_sgd,
)
from tests.support.harness import run_ranks
from tests.support.nodes import ADAM, METHODS, STREAMED, Node, on
from tests.support.problems import mlp, train
from tests.support.thoroughness import LONG, time_limit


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


def a_resume_before_the_optimizer_is_wrapped(name: str) -> None:
    state = saved(Node(name).train(4))[1] | {"state": {}}
    node = Node(name, None if dist.get_rank() else state)
    assert max(node.train(5).gaps) == 0
    assert node.optimizer.clock == 9


def a_whole_node_stays_in_step_with_the_others(name: str) -> None:
    """A periodic method has no message in which the other nodes could learn of it in time."""
    if name not in STREAMED:
        return
    node = Node(name).train(2)
    earlier = saved(node)
    node.train(2).train(3, on((0, 1), reload)).train(2)
    on((2, 3), lambda node: load(node, earlier))(node)
    assert max(node.train(4).gaps) == 0
    assert node.optimizer.clock == 13
    assert node.optimizer.consensus_distance() < 1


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
    dist.all_gather_object(steering, repr(node.train(9).optimizer.workers.state.steering))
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
    a_resume_before_the_optimizer_is_wrapped,
    a_whole_node_stays_in_step_with_the_others,
    a_load_on_all_ranks_counts_after_an_error,
    a_rate_on_the_second_ranks_leaves_all_in_step,
    a_cleared_optimizer_leaves_all_in_step,
]


def one_of_four_workers_reloads(method: Method) -> None:
    model = mlp()
    optimizer = ConsensusOptimizer(ADAM(model.parameters()), method, model=model, timeout=30)
    for step in range(8):
        train(model, optimizer, [step], dist.get_rank())
        if step in (3, 4) and dist.get_rank() == 0:
            optimizer.load_state_dict(optimizer.state_dict())
        dist.barrier()
    assert optimizer.mean_of(optimizer.clock) == 8


def one_of_four_workers_resumes_before_it_is_wrapped(method: Method) -> None:
    state = None
    for clock in 4, 8:
        model = mlp()
        inner = ADAM(model.parameters())
        if state and dist.get_rank() == 0:
            inner.load_state_dict(state)
        optimizer = ConsensusOptimizer(inner, method, model=model, timeout=30)
        for step in range(4):
            train(model, optimizer, [step], dist.get_rank())
            dist.barrier()
        state = optimizer.state_dict()
        assert optimizer.mean_of(optimizer.clock) == clock


def run_cases(rank: int) -> None:
    warnings.simplefilter("ignore")
    for (i, name), (j, case) in product(enumerate(METHODS), enumerate(CASES)):
        if i and (i + j) % 6 and not LONG:  # the recommended method meets all cases
            continue
        try:
            case(name)
        except BaseException as error:
            raise AssertionError(f"{case.__name__}, {name}") from error
    for method in controlled_streaming(), gossip_sgd("ring"):
        one_of_four_workers_reloads(method)
    for method in controlled_streaming(), local_sgd(2, delay=1):
        one_of_four_workers_resumes_before_it_is_wrapped(method)


def test_R261_a_load_on_one_rank_splits_no_node() -> None:
    run_ranks(4, run_cases, timeout=time_limit(240))
