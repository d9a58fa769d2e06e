"""Horovod under its own launcher: the cases of tests/CASES.md, and ranks that part.

Starting a job is slow, so all tests marked ``@on_ranks`` share a few. Those of the other modules
are collected here, so that one pytest process starts each job once.
"""

import copy
import pickle
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.testing import assert_close

from consensus_opt import ConsensusOptimizer, PeerError, gossip_sgd, local_sgd, quantized_gradients
from tests.engines.horovod.beside import *  # noqa: F403
from tests.engines.horovod.broadcasts import *  # noqa: F403
from tests.engines.horovod.habits import *  # noqa: F403
from tests.engines.horovod.rank import (
    FOUR,
    FOUR_OVER_MPI,
    GLOO,
    TIMEOUT,
    Reports,
    assert_as_by_hand,
    by_hand,
    hvd,
    on_ranks,
    ordinary,
    process_set,
    run_job,
    sgd,
    usual,
    wrap,
)
from tests.engines.horovod.surface import *  # noqa: F403
from tests.engines.horovod.transport import *  # noqa: F403
from tests.support import quantized, uneven
from tests.support.harness import error_of, run_ranks
from tests.support.problems import average_by_hand, flat, loss_of, mlp, same, train

pytestmark = pytest.mark.horovod


@pytest.fixture(scope="module")
def reports_of(request: pytest.FixtureRequest) -> Callable[[str, int], Reports]:
    """Start the job of a launcher and a number of ranks when a test first asks for it."""
    return cache(partial(run_job, request))


def test_the_module_is_horovods_own_but_for_the_optimizer() -> None:
    error = error_of(
        "import horovod.torch as theirs, consensus_opt.integrations.horovod as ours\n"
        "assert ours.init is theirs.init and ours.elastic is theirs.elastic\n"
        "assert ours.DistributedOptimizer is not theirs.DistributedOptimizer"
    )
    assert error == "nothing"


def test_before_horovod_is_initialised_the_transport_says_what_to_call() -> None:
    error = error_of(
        "from consensus_opt.integrations.horovod import HorovodTransport; HorovodTransport()"
    )
    assert "call hvd.init() first" in error


def test_without_horovod_the_import_says_how_to_install_it() -> None:
    error = error_of(
        "import sys; sys.modules['horovod'] = None; import consensus_opt.integrations.horovod"
    )
    assert "HOROVOD_WITH_PYTORCH=1 pip install" in error


@on_ranks()
def test_R011_synchronize_before_clipping_leaves_the_gradients_local() -> None:
    def clipped(model: nn.Module, optimizer: Any, rank: int, step: int) -> None:
        optimizer.zero_grad()
        loss_of(model, rank, step).backward()
        if isinstance(optimizer, hvd.DistributedOptimizer):
            optimizer.synchronize()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            with optimizer.skip_synchronize():
                optimizer.step()
        else:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()

    assert_as_by_hand(usual, clipped)


@on_ranks()
def test_R014_a_loss_that_fills_the_other_nets_gradients_leaves_it_untouched() -> None:
    first, second = mlp(0, 6, 6), mlp(1)
    both = [wrap(sgd(net), gossip_sgd("ring")) for net in (first, second)]
    begun, before = flat(first), flat(second)
    for step in range(3):
        both[0].zero_grad()
        loss_of(nn.Sequential(first, second), hvd.rank(), step).backward()
        both[0].step()
    assert all(p.grad is not None for p in second.parameters())
    assert not same(flat(first), begun)
    assert same(flat(second), before)


@on_ranks()
def test_R015_two_optimizers_over_overlapping_parameters_take_turns() -> None:
    def take(model: nn.Module, optimizers: Any, rank: int, step: int) -> None:
        ordinary(model, optimizers[step // 2 % 2], rank, step)

    def optimizers(model: nn.Module) -> list[torch.optim.Optimizer]:
        last = list(model[2].parameters())
        return [sgd(model), torch.optim.SGD(last, lr=0.05, momentum=0.5)]

    model = mlp()
    wrapped = [wrap(inner) for inner in optimizers(model)]
    workers = [mlp() for _ in range(hvd.size())]
    plain = [optimizers(worker) for worker in workers]
    for step in range(8):
        take(model, wrapped, hvd.rank(), step)
        for rank, worker in enumerate(workers):
            take(worker, plain[rank], rank, step)
        average_by_hand([worker if step // 2 % 2 == 0 else worker[2] for worker in workers])
    assert_close(flat(model), flat(workers[hvd.rank()]), rtol=1e-5, atol=1e-6)


@on_ranks()
def test_R016_two_groups_without_names_are_averaged() -> None:
    def build() -> tuple[nn.Module, torch.optim.Optimizer]:
        model = mlp()
        groups = [{"params": model[0].parameters()}, {"params": model[2].parameters(), "lr": 0.01}]
        return model, torch.optim.SGD(groups, lr=0.1)

    assert_as_by_hand(build)


@on_ranks()
def test_R018_gradients_of_an_unfinished_accumulation_go_on_in_the_next_epoch() -> None:
    def accumulate(model: nn.Module, optimizer: Any, rank: int, step: int) -> None:
        for number in (2 * step, 2 * step + 1):
            loss_of(model, rank, number).backward()
        optimizer.step()
        optimizer.zero_grad()

    model, inner = usual()
    optimizer = wrap(inner, local_sgd(2), backward_passes_per_step=2)
    passes = 0
    for epoch in range(3):
        for number in range(5):
            loss_of(model, hvd.rank(), 5 * epoch + number).backward()
            passes += 1
            if passes % 2 == 0:
                optimizer.step()
                optimizer.zero_grad()
    assert_close(flat(model), by_hand(usual, accumulate, steps=7), rtol=1e-5, atol=1e-6)
    assert optimizer.rounds == 15 // 2 // 2


@on_ranks()
def test_R019_a_dropped_batch_leaves_no_trace() -> None:
    def drop_one(model: nn.Module, optimizer: Any, rank: int, step: int) -> None:
        if step == 2 and isinstance(optimizer, hvd.DistributedOptimizer):
            loss_of(model, rank, 99).backward()
        ordinary(model, optimizer, rank, step)

    assert_as_by_hand(usual, drop_one)


@on_ranks(FOUR)
def test_R020_the_wrapper_counts_and_communicates_each_third_step() -> None:
    records: list[Any] = []
    model, inner = usual()
    optimizer = wrap(inner, gossip_sgd("ring", period=3), telemetry=records.append)
    train(model, optimizer, range(7), hvd.rank())
    sent = 2 * 4 * flat(model).numel()
    assert [(record.step, record.bytes_sent) for record in records] == [(3, sent), (6, sent)]


class PlainState(torch.optim.Optimizer):
    """Keeps an int, a bool, a None, a float and a tensor; needs two arguments."""

    def __init__(self, params: Any, lr: float, mark: int) -> None:
        super().__init__(params, {"lr": lr, "mark": mark})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                state.setdefault("count", group["mark"])
                state.setdefault("odd", bool(group["mark"] % 2))
                state.setdefault("nothing", None)
                state.setdefault("share", group["mark"] / 4)
                state.setdefault("last", torch.zeros_like(p)).copy_(p.grad)
                state["count"] += 1
                p.sub_(p.grad, alpha=group["lr"])


@on_ranks()
def test_R022_state_of_plain_types_is_shared_as_it_is() -> None:
    model = mlp()
    inner = PlainState(model.parameters(), 0.1, mark=hvd.rank())
    optimizer = wrap(inner, local_sgd(100))
    train(model, optimizer, range(2), hvd.rank())
    hvd.broadcast_optimizer_state(optimizer, 0)
    state = inner.state[next(model.parameters())]
    shared = hvd.HorovodTransport(timeout=TIMEOUT).gather(state["last"].flatten())
    plain = {key: value for key, value in state.items() if key != "last"}
    assert (shared == shared[0]).all()
    assert repr(plain) == repr({"count": 2, "odd": False, "nothing": None, "share": 0.0})


@on_ranks()
def test_R023_sgd_without_momentum_has_no_state_to_share_and_works() -> None:
    def build() -> tuple[nn.Module, torch.optim.Optimizer]:
        return (model := mlp()), sgd(model, momentum=0.0)

    model, inner = build()
    hvd.broadcast_optimizer_state(optimizer := wrap(inner), 0)
    assert optimizer.clock == optimizer.rounds == len(inner.state) == 0
    assert same(flat(model), flat(mlp()))
    assert_as_by_hand(build)


@on_ranks()
def test_R024_options_that_are_none_stay_none() -> None:
    model = mlp()
    optimizer = wrap(sgd(model, foreach=None, maximize=False, differentiable=False))
    before = {key: value for key, value in optimizer.param_groups[0].items() if key != "params"}
    hvd.broadcast_optimizer_state(optimizer, 0)
    train(model, optimizer, range(2), hvd.rank())
    assert {key: optimizer.param_groups[0][key] for key in before} == before
    assert before["foreach"] is None


@on_ranks()
def test_R026_sharing_from_rank_1_gives_all_its_values() -> None:
    model = mlp(seed=hvd.rank())
    options = {"lr": 0.1 * (hvd.rank() + 1), "momentum": 0.1 * (hvd.rank() + 1)}
    optimizer = wrap(sgd(model, **options), local_sgd(100), broadcast=False)
    hvd.broadcast_parameters(model.state_dict(), root_rank=1)
    hvd.broadcast_optimizer_state(optimizer, root_rank=1)
    group = optimizer.param_groups[0]
    assert (group["lr"], group["momentum"]) == (0.2, 0.2)
    assert same(flat(model), flat(mlp(seed=1)))


@on_ranks()
def test_R027_a_frozen_backbone_is_untouched() -> None:
    def build() -> tuple[nn.Module, torch.optim.Optimizer]:
        model = mlp()
        model[0].requires_grad_(False)
        return model, torch.optim.SGD(filter(lambda p: p.requires_grad, model.parameters()), lr=0.1)

    model, _ = assert_as_by_hand(build)
    assert same(flat(model[0]), flat(mlp()[0]))
    assert model[0].weight.grad is None


class TwoBranches(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.usual, self.other, self.use_other = nn.Linear(6, 3), nn.Linear(6, 3), False

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.usual(x)
        return hidden + self.other(x) if self.use_other else hidden


@on_ranks()
def test_R028_a_branch_used_on_one_rank_only_is_averaged_on_all() -> None:
    def branch(model: nn.Module, optimizer: Any, rank: int, step: int) -> None:
        model.use_other = rank == 0 and step == 1
        ordinary(model, optimizer, rank, step)

    assert_as_by_hand(lambda: (model := TwoBranches(), sgd(model)), branch)


@on_ranks()
def test_R030_an_optimizer_with_required_arguments_is_wrapped_as_it_is() -> None:
    _, optimizer = assert_as_by_hand(lambda: (m := mlp(), PlainState(m.parameters(), 0.1, mark=3)))
    assert type(optimizer.inner) is PlainState


class Noam:
    """Owns an optimizer and sets its learning rate; not an Optimizer itself."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer, self.steps = optimizer, 0

    def step(self) -> None:
        self.steps += 1
        for group in self.optimizer.param_groups:
            group["lr"] = 0.1 * self.steps**-0.5
        self.optimizer.step()

    def zero_grad(self) -> None:
        self.optimizer.zero_grad()


class DuckNoam(Noam):
    """The same with what an optimizer has."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.optimizer, name)


@on_ranks()
def test_R031_a_helper_that_owns_an_optimizer_says_what_it_lacks() -> None:
    assert_as_by_hand(lambda: (model := mlp(), DuckNoam(sgd(model))))
    with pytest.raises(TypeError, match="Noam and lacks param_groups, state_dict, load_state_dict"):
        wrap(Noam(usual()[1]))


@on_ranks()
def test_R032_a_subclass_may_override_step() -> None:
    class Halving(hvd.DistributedOptimizer):
        calls = 0

        def step(self, closure: Any = None) -> Any:
            self.calls += 1
            for p in self.param_groups[0]["params"]:
                p.grad.mul_(0.5)
            return super().step(closure)

    def halved(model: nn.Module, optimizer: Any, rank: int, step: int) -> None:
        optimizer.zero_grad()
        (loss_of(model, rank, step) / 2).backward()
        optimizer.step()

    model, inner = usual()
    optimizer = Halving(inner, method=local_sgd(2), timeout=TIMEOUT)
    hvd.broadcast_optimizer_state(optimizer, 0)
    train(model, optimizer, range(6), hvd.rank())
    assert optimizer.clock == optimizer.calls == 6
    assert_close(flat(model), by_hand(usual, halved), rtol=1e-5, atol=1e-6)


@on_ranks((GLOO, 1))
def test_R034_one_process_has_the_same_interface_under_the_launcher() -> None:
    assert_is_the_inner_optimizer_alone()


def test_R034_one_process_has_the_same_interface_without_a_launcher() -> None:
    run_ranks(1, assert_is_the_inner_optimizer_alone, True)


def assert_is_the_inner_optimizer_alone(rank: int = 0, initialize: bool = False) -> None:
    if initialize:
        hvd.init()
    model, inner = usual()
    optimizer = wrap(inner, gossip_sgd("ring"), model=model, replica_size=8)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    for step in range(4):
        optimizer.zero_grad()
        loss_of(model, 0, step).backward()
        optimizer.synchronize()
        with optimizer.skip_synchronize():
            optimizer.step()
    optimizer.synchronize_models()
    with optimizer.averaged():
        inside = flat(model)
    alone, plain = usual()
    train(alone, plain, range(4))
    assert same([flat(model), inside], [flat(alone)] * 2)
    assert optimizer.transport.size == 1
    assert optimizer.consensus_distance() == optimizer.bytes_sent == 0
    optimizer.load_state_dict(optimizer.state_dict())
    for twin in copy.deepcopy(optimizer), pickle.loads(pickle.dumps(optimizer)):
        twin.step()
        assert (type(twin), twin.clock) == (hvd.DistributedOptimizer, 5)


@on_ranks(FOUR)
def test_R130_ranks_go_on_without_those_that_ended_and_stop_with_the_first() -> None:
    batches = uneven.BATCHES["all at different steps"]
    own = uneven.train_uneven(hvd.rank(), "one_peer", batches, timeout=TIMEOUT)
    uneven.assert_as_by_hand(hvd.allgather_object(own), "one_peer", batches)
    assert uneven.stop_with_the_first(hvd.rank(), 1, batches)["stopped"] == [(3, 3), (3, 6)]


# ---------------------------------------------------------------------------- nodes
# These come late in their jobs: each process set makes all later cycles of Horovod longer.

from tests.engines.horovod.groups import *  # noqa: E402, F403
from tests.engines.horovod.nodes import *  # noqa: E402, F403
from tests.engines.horovod.quantized import *  # noqa: E402, F403


@on_ranks(FOUR)
def test_R290_quantized_gradients_start_more_buckets_than_horovod_has_names_for() -> None:
    """While rank 0 is late, two threads of each other rank wait for the first bucket."""

    def in_six_buckets(model: Any, inner: Any) -> Any:
        model.register_forward_hook(lambda *_: time.sleep(0.1 * (hvd.rank() == 0)))
        transport = hvd.HorovodTransport(timeout=TIMEOUT, bucket_bytes=400)
        return model, ConsensusOptimizer(inner, quantized_gradients(), transport=transport)

    quantized.follows_the_reference(in_six_buckets, hvd.rank(), 4, 1)


@on_ranks(FOUR)
def test_R076_gradients_meet_inside_nodes_and_models_across() -> None:
    import horovod.torch

    def both_ranks(model: nn.Module, optimizer: Any, node: int, step: int) -> None:
        optimizer.zero_grad()
        for rank in 2 * node, 2 * node + 1:
            (loss_of(model, rank, step) / 2).backward()
        optimizer.step()

    nodes = [process_set(0, 1), process_set(2, 3)]
    across = [process_set(0, 2), process_set(1, 3)]
    for wrapper in (ConsensusOptimizer, hvd.DistributedOptimizer):
        model = mlp()
        node, meet = nodes[hvd.rank() // 2], across[hvd.rank() % 2]
        inner = horovod.torch.DistributedOptimizer(
            sgd(model), model.named_parameters(), process_set=node
        )
        if wrapper is ConsensusOptimizer:
            transport = hvd.HorovodTransport(meet, timeout=TIMEOUT)
            optimizer = ConsensusOptimizer(inner, local_sgd(2), transport=transport)
        else:
            optimizer = wrap(inner, local_sgd(2), process_set=meet)
        for step in range(4):
            optimizer.zero_grad()
            loss_of(model, hvd.rank(), step).backward()
            if wrapper is ConsensusOptimizer:
                optimizer.step()
                continue
            optimizer.synchronize()
            with optimizer.skip_synchronize():
                optimizer.step()
        expected = by_hand(usual, both_ranks, steps=4, workers=2)
        assert_close(flat(model), expected, rtol=1e-5, atol=1e-6)


# ---------------------------------------------------------------------------- failures
# These come last in their jobs: they leave operations that never complete.


@on_ranks(FOUR)
def test_R003_R132_ranks_that_part_are_named_with_what_to_do() -> None:
    hvd.barrier()  # ranks leave the test before this one at different times
    assert (
        "rank 0: step(), rank 1: synchronize()" in uneven.skip_a_step(hvd.rank(), "local_sgd")[-1]
    )
    assert "ranks [1] differ from the other 3" in uneven.add_a_group_alone(hvd.rank())[0]
    model = mlp()
    hvd.barrier()  # gloo keeps the timeout with which it has connected
    optimizer = ConsensusOptimizer(sgd(model), gossip_sgd("ring"), timeout=4.0)
    train(model, optimizer, range(2), hvd.rank())
    if hvd.rank() != 1:
        with pytest.raises(PeerError, match=r"'with optimizer.join\(\):' around") as raised:
            train(model, optimizer, range(2, 4), hvd.rank())
        assert raised.value.ranks == (1,)
    hvd.barrier()


@on_ranks(FOUR, FOUR_OVER_MPI)
def test_a_late_peer_is_named_and_elastic_would_recover() -> None:
    transport = hvd.HorovodTransport(timeout=TIMEOUT)
    transport.timeout = 2.0  # only now: a busy machine may need longer to connect
    if hvd.rank() != 1:
        with pytest.raises(hvd.HorovodInternalError, match="rank 1 does not answer") as raised:
            transport.mean(torch.ones(3))
        assert raised.value.ranks == (1,)
    hvd.barrier()
