"""Real ranks send one bit a value as simulated workers do."""

import threading
import warnings
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist

from consensus_opt import ConsensusOptimizer, controlled_streaming
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.transports import HierarchicalTransport
from tests.support import one_bit
from tests.support.harness import run_ranks
from tests.support.thoroughness import long


def as_ranks(rank: int) -> None:
    one_bit.assert_as_simulated(ConsensusOptimizer, rank, dist.get_world_size())


@pytest.mark.parametrize("ranks", [2, pytest.param(3, marks=long)])
def test_ranks_follow_the_simulation_and_resume(ranks: int) -> None:
    run_ranks(ranks, as_ranks)


def perturb(x: torch.Tensor, size: float, *_: Any) -> None:
    x.data.add_(x.grad.roll(1), alpha=size)


def assert_one_reference(wrap: Any, rank: int) -> None:
    """A node's ranks take slightly different steps, and so flip some signs differently."""
    for name in "in the background", "waiting", "ring":
        model, optimizer = one_bit.start(wrap, name)
        optimizer.inner.register_step_post_hook(partial(perturb, model[0], 1e-4 * (rank % 2)))
        with warnings.catch_warnings():
            warnings.filterwarnings("error", ".*references")
            x = one_bit.train(model, optimizer, [rank // 2], range(one_bit.STEPS))
        reference = optimizer.workers.state.compressors[0].buffers[0]
        optimizer.mean_of(0)
        dist.all_gather_object(every := [None] * dist.get_world_size(), (x, reference))
        assert 0 < (every[rank][0] - every[rank ^ 1][0]).abs().max() < 0.01, name
        for other in [rank ^ 1] if name == "ring" else range(len(every)):
            assert torch.equal(every[other][1], reference), name


def as_nodes(rank: int) -> None:
    nodes = dist.get_world_size() // 2
    lists = [[2 * m, 2 * m + 1] for m in range(nodes)], [[*range(k, 2 * nodes, 2)] for k in (0, 1)]
    levels = (TorchTransport(dist.new_subgroups_by_enumeration(each)[0]) for each in lists)
    wrap = partial(ConsensusOptimizer, transport=HierarchicalTransport(*levels))
    assert_one_reference(wrap, rank)
    if nodes == 2:
        one_bit.assert_as_simulated(wrap, rank // 2, nodes)
        return
    # Whole exchanges do not depend on how the model is cut into parts.
    one_bit.CASES["whole"] = controlled_streaming(share=2), one_bit.SGD
    model, optimizer = one_bit.start(wrap, "whole")
    found = one_bit.train(model, optimizer, [rank // 2], range(one_bit.STEPS))
    assert torch.equal(found, one_bit.simulated("whole", nodes)[rank // 2])


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_node_is_one_worker(nodes: int) -> None:
    run_ranks(2 * nodes, as_nodes)


def in_join(rank: int) -> None:
    for name in ("in the background", "waiting"):
        model, optimizer = one_bit.start(ConsensusOptimizer, name)
        with optimizer.join():
            found = one_bit.train(model, optimizer, [rank], range(one_bit.STEPS))
        assert torch.equal(found, one_bit.simulated(name, 3)[rank]), name
        for uneven, clock in ("continue", 9), ("stop", 3):
            model, optimizer = one_bit.start(ConsensusOptimizer, name)
            with optimizer.join(uneven):
                one_bit.train(model, optimizer, [rank], range(3 + 3 * rank))
            assert optimizer.clock == clock, (name, uneven)
            assert optimizer.consensus_distance() < 20


def test_join_changes_no_number_and_lets_data_end_early() -> None:
    run_ranks(3, in_join)


def estimates_after_a_lone_reset_and_in_join(rank: int) -> None:
    model, optimizer = one_bit.start(one_bit.estimating(ConsensusOptimizer), "waiting")
    with optimizer.join():
        one_bit.train(model, optimizer, [rank], range(4 + 4 * rank))
        if rank == 1:
            own = model[0].detach().clone()
            with optimizer.averaged():
                assert not torch.equal(model[0], own)
    total = model[0].detach().clone()
    dist.all_reduce(total)
    if rank == 1:
        optimizer.reset_memory()
    with optimizer.averaged():
        assert torch.equal(model[0], total / 2), "without a common reference, the mean is exact"


def test_an_estimated_mean_needs_no_rank_to_have_data_or_a_reference() -> None:
    run_ranks(2, estimates_after_a_lone_reset_and_in_join)


class Noting(TorchTransport):
    """Notes how many earlier messages are in flight when the next ones are posted."""

    def post(self, sends: Any, receives: Any) -> Any:
        vars(self).setdefault("earlier", []).append(sum(bool(w.works) for w in self.started))
        vars(self)["thread"] = threading.current_thread()
        return super().post(sends, receives)


def messages_in_flight(rank: int, delay: int) -> int:
    one_bit.CASES["fixed"] = controlled_streaming(share=0.25, delay=delay), one_bit.ADAM
    wrap = partial(ConsensusOptimizer, transport=(transport := Noting()))
    one_bit.train(*one_bit.start(wrap, "fixed"), [rank], range(one_bit.STEPS))
    transport.drain()
    assert transport.thread is not threading.current_thread()
    return (
        transport.earlier[-1] - 1
    )  # one is the header; the process ends with the others in flight


@pytest.mark.parametrize("delay", [1, 3])
def test_the_next_parts_leave_while_earlier_ones_are_in_flight(delay: int) -> None:
    assert run_ranks(2, messages_in_flight, delay) == 2 * [delay - 1]
