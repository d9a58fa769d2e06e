"""What one rank writes alone moves the ranks of its node no further apart than under DDP."""

import warnings
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

from consensus_opt import ConsensusOptimizer, controlled_streaming, gossip_sgd, streaming
from consensus_opt.integrations.torch_distributed import TorchTransport
from tests.support.harness import run_ranks
from tests.support.nodes import PERIODIC, SGD, STREAMED, Node, on
from tests.support.problems import mlp, random_rows, train
from tests.support.thoroughness import crossed, time_limit

LAST_BITS = 1e-5


@torch.no_grad()
def last_bits(node: Node) -> None:
    for p in node.model.parameters():
        p.copy_(p.nextafter(p + 1))


def through_data(node: Node) -> None:
    for p in node.model.parameters():
        p.data = p.data.nextafter(p.data + 1)


def once_on_the_first_rank(node: Node) -> None:
    assert max(node.train(1, on((0,), last_bits)).train(5).gaps) < LAST_BITS


def after_an_evaluation_on_the_second_ranks(node: Node) -> None:
    with node.optimizer.averaged():  # it gathers the round in flight before the write
        pass
    assert max(node.train(1, on((1, 3), through_data)).train(5).gaps) < LAST_BITS


def in_every_step(node: Node) -> None:
    assert max(node.train(6, on((3,), last_bits)).gaps) < LAST_BITS


def a_large_write_stays_the_only_difference(node: Node) -> None:
    """The two ranks get the same gradients and rounds; only weight decay acts on the difference."""
    on((2,), lambda node: node.model[0].weight.data.add_(0.1))(node)
    written = node.gap()
    before = node.rows[2] - node.rows[3]
    node.train(5)
    assert written == pytest.approx(0.1)
    torch.testing.assert_close(node.rows[2] - node.rows[3], before, atol=2e-4, rtol=0)


def what_all_ranks_write_after_an_evaluation_stays(node: Node) -> None:
    with node.optimizer.averaged():
        pass
    weight = node.model[0].weight
    weight.data.zero_()
    node.optimizer.zero_grad()
    node.optimizer.step()
    assert not weight.any()


CASES = [
    once_on_the_first_rank,
    after_an_evaluation_on_the_second_ranks,
    in_every_step,
    a_large_write_stays_the_only_difference,
    what_all_ranks_write_after_an_evaluation_stays,
]


@torch.no_grad()
def swap_and_back(node: Node) -> None:
    for p in node.model.parameters():
        own = p.clone()
        p.zero_().copy_(own)


def weights_that_are_swapped_back_change_no_bit(name: str) -> None:
    swapped = Node(name).train(9, on((0,), swap_and_back))
    assert torch.equal(swapped.values(), Node(name).train(9).values())


def a_write_in_every_step_grows_into_no_gap(name: str) -> None:
    assert max(Node(name).train(9, on((0, 3), last_bits)).gaps) < LAST_BITS


def a_round_in_flight_keeps_what_was_written(name: str) -> None:
    """Rank 0 writes in place, and the others through ``.data``, which changes no version."""
    ends = []
    for change in 0, 5:
        node = Node(name).train(4)
        bias = node.model[2].bias
        with torch.no_grad():
            (bias.data if node.rank else bias).add_(change)
        node.optimizer.zero_grad()
        node.optimizer.step()
        assert node.gap() == 0
        ends.append(bias.detach())
    torch.testing.assert_close(ends[1], ends[0] + 5)


def a_mask_of_infinities_stays() -> None:
    node = Node("overlap")
    node.model[0].bias.data[0] = -torch.inf  # tanh makes it -1
    assert node.train(3).model[0].bias[0] == -torch.inf


def a_worker_of_one_rank_keeps_its_write() -> None:
    model = mlp()
    method = gossip_sgd("ring", overlap=True)
    optimizer = ConsensusOptimizer(SGD(model.parameters(), lr=0.0), method, timeout=30)
    train(model, optimizer, range(2), dist.get_rank())
    before = model[0].bias.detach().clone()
    if dist.get_rank() == 0:
        model[0].bias.data += dist.get_world_size()
    train(model, optimizer, range(2, 8), dist.get_rank())
    optimizer.synchronize()
    torch.testing.assert_close(model[0].bias.detach(), before + 1)


def a_replicated_tensor_stays_the_same_on_all_shards(method: Any) -> None:
    lists = [[0, 1], [2, 3]], [[0, 2], [1, 3]]
    shards, across = (TorchTransport(dist.new_subgroups_by_enumeration(x)[0], 30) for x in lists)
    rank = dist.get_rank()
    model = nn.ParameterList(random_rows(2, 600).unbind())
    vars(model[0]).update(tensor_model_parallel=True)
    inner = torch.optim.Adam(model.parameters(), 0.1)
    optimizer = ConsensusOptimizer(inner, method, model=model, transport=across, shards=shards)
    for step in range(10):
        model[0].grad = random_rows(4, 600, seed=step)[rank]
        model[1].grad = random_rows(2, 600, seed=step)[rank // 2]
        if step in (4, 7) and rank == 1:
            model[0].data[:300] = 0
        optimizer.step()
    optimizer.connect()
    assert torch.equal(*shards.gather(model[1]))


def run_cases(rank: int) -> None:
    warnings.simplefilter("ignore")
    for name, case in crossed(STREAMED, CASES, whole=1):
        try:
            case(Node(name).train(6))
        except BaseException as error:
            raise AssertionError(f"{case.__name__}, {name}") from error
    cases = weights_that_are_swapped_back_change_no_bit, a_write_in_every_step_grows_into_no_gap
    for name, periodic_case in crossed(PERIODIC, cases, whole=1):
        periodic_case(name)
    for name in "overlap", "delay of 1":
        a_round_in_flight_keeps_what_was_written(name)
    for method in controlled_streaming(share=1), streaming(1):
        a_replicated_tensor_stays_the_same_on_all_shards(method)
    a_mask_of_infinities_stays()
    a_worker_of_one_rank_keeps_its_write()


def test_R260_a_write_on_one_rank_splits_no_node() -> None:
    run_ranks(4, run_cases, timeout=time_limit(240))
