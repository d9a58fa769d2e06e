"""``set_method()`` beside the numbers that ``tests/differential/changes`` compares."""

import copy
import gc
import logging
import pickle
import warnings
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import (
    ConsensusOptimizer,
    RankMismatchError,
    consensus_control,
    controlled_streaming,
    diloco,
    gossip_sgd,
    local_sgd,
    quantized_gradients,
)
from consensus_opt.rounds.monitoring import data_skew
from consensus_opt.topology import FromGraph
from tests.support.four_workers import of_all
from tests.support.launchers import Checks
from tests.support.leftovers import assert_twenty_changes_leave_nothing
from tests.support.problems import flat, loss_of, mlp, same
from tests.support.shared_jobs import run_selected

CHECKS = Checks()
QUANTIZED, EXACT, STREAMING = quantized_gradients(), quantized_gradients(32), controlled_streaming()


def wrap(method: Any, model: nn.Module, **options: Any) -> ConsensusOptimizer:
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)
    return ConsensusOptimizer(inner, method, model=model, timeout=60, **options)


def train(model: nn.Module, optimizer: Any, steps: int) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(model, dist.get_rank(), optimizer.clock).backward()
        optimizer.step()


def are_identical(model: nn.Module) -> bool:
    rows = of_all(flat(model))
    return bool((rows == rows[0]).all())


@CHECKS.add
def the_workers_get_the_mean_of_their_weights_and_moments(rank: int) -> None:
    optimizer = wrap(local_sgd(100), model := DDP(mlp()))
    train(model, optimizer, 3)
    tensors = [*model.parameters()]
    tensors += [each[name] for each in optimizer.state.values() for name in each if name != "step"]
    means = [of_all(each.detach()).mean(0) for each in tensors]
    optimizer.set_method(QUANTIZED)
    torch.testing.assert_close(tensors, means)
    assert (optimizer.clock, optimizer.method) == (3, QUANTIZED)


@CHECKS.add
def thirty_two_bits_train_as_ddp_does(rank: int) -> None:
    for size in 1, 2:
        optimizer = wrap(EXACT, model := DDP(mlp()), replica_size=size)
        train(model, optimizer, 4)
        plain = DDP(mlp())
        inner = torch.optim.AdamW(plain.parameters(), lr=0.01)
        for step in range(4):
            inner.zero_grad()
            loss_of(plain, rank, step).backward()
            inner.step()
        torch.testing.assert_close(flat(model), flat(plain))
        assert are_identical(model)
        assert optimizer.bytes_sent == pytest.approx(optimizer.summary()["ddp_bytes"], rel=0.05)


def refuses(model: nn.Module, optimizer: Any, method: Any, error: Any, text: str) -> None:
    train(model, optimizer, 2)
    before = optimizer.method, flat(model).clone()
    with pytest.raises(error, match=text):
        optimizer.set_method(method)
    assert optimizer.method == before[0]
    assert same(flat(model), before[1])
    train(model, optimizer, 2)


@CHECKS.add
def an_impossible_change_raises_on_all_ranks_and_changes_nothing(rank: int) -> None:
    model = DDP(mlp())
    optimizer = wrap(STREAMING, model)
    refuses(model, optimizer, "dppf", TypeError, "method must be a Method")
    refuses(model, optimizer, gossip_sgd(FromGraph([(0, 1)])), ValueError, "does not fit 4 workers")
    refuses(model, optimizer, consensus_control("ring"), ValueError, "total_steps")
    other = QUANTIZED if rank == 2 else local_sgd(2)
    refuses(model, optimizer, other, RankMismatchError, r"ranks \[2\] differ .* 'new method")
    with optimizer.averaged(), pytest.raises(RuntimeError, match=r"set_method\(\) was called in"):
        optimizer.set_method(QUANTIZED)
    with pytest.raises(RuntimeError, match="between two steps"):
        optimizer.step(lambda: optimizer.set_method(QUANTIZED))

    (model := DDP(mlp())).register_comm_hook(None, fp16_compress_hook)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        optimizer = wrap(local_sgd(100), model)
        refuses(model, optimizer, QUANTIZED, RuntimeError, r"leave register_comm_hook\(\) out")
    model = nn.Sequential(DDP(mlp()), nn.Linear(3, 3))
    refuses(model, wrap(local_sgd(2), model), QUANTIZED, ValueError, "at the start, put DDP around")


@CHECKS.add
def twenty_changes_leave_no_threads_groups_or_hooks(rank: int) -> None:
    for model in DDP(mlp(), find_unused_parameters=True), mlp():
        optimizer = wrap(STREAMING, model)
        assert_twenty_changes_leave_nothing(model, optimizer, partial(train, model, optimizer, 1))


@CHECKS.add
def a_change_frees_the_tensors_of_the_old_method(rank: int) -> None:
    def held() -> int:
        data_skew._projection.cache_clear()  # a small table, which all methods share
        found = (each for each in gc.get_objects() if type(each) in (torch.Tensor, nn.Parameter))
        storages = (each.untyped_storage() for each in found)
        return sum({each.data_ptr(): each.nbytes() for each in storages}.values())

    model = DDP(nn.Linear(6, 20_000))
    optimizer = wrap(EXACT, model)  # it has no state, and lets DDP show its own buckets
    train(model, optimizer, 2)
    optimizer.set_method(local_sgd(100))
    before = held()
    for method in STREAMING, QUANTIZED, diloco(1), local_sgd(1, state="control_variates"):
        optimizer.set_method(method)
        train(model, optimizer, 2)
        assert held() > before + flat(model).nbytes / 8, method
        optimizer.set_method(local_sgd(100))
        assert held() < before + flat(model).nbytes / 8, method


class InOrder(nn.Module):
    """Each worker runs equal layers in its own order, and DDP sorts its buckets by that."""

    def __init__(self, worker: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(6, 6) for _ in range(3))
        self.order = [0, 1, 2] if worker else [2, 0, 1]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for number in self.order:
            x = self.layers[number](x).tanh()
        return x


@CHECKS.add
def workers_whose_buckets_differ_are_told_how_to_keep_them_equal(rank: int) -> None:
    model = DDP(InOrder(rank // 2), bucket_cap_mb=1e-4)
    optimizer = wrap(local_sgd(100), model, replica_size=2)
    refuses(model, optimizer, EXACT, RankMismatchError, "find_unused_parameters=True")

    model = DDP(InOrder(rank // 2), bucket_cap_mb=1e-4, find_unused_parameters=True)
    optimizer = wrap(local_sgd(100), model, replica_size=2)
    train(model, optimizer, 3)
    optimizer.set_method(EXACT)
    for step in range(3, 6):
        alone = copy.deepcopy(model.module)
        own = torch.autograd.grad(loss_of(alone, rank, step), list(alone.parameters()))
        train(model, optimizer, 1)
        means = [of_all(each).mean(0) for each in own]
        torch.testing.assert_close([p.grad for p in model.parameters()], means)


@CHECKS.add
def ddp_broadcasts_buffers_again_for_identical_workers(rank: int) -> None:
    optimizer = wrap(QUANTIZED, model := DDP(nn.Sequential(mlp(), nn.BatchNorm1d(3))))
    for method, broadcasts in (STREAMING, False), (QUANTIZED, True):
        optimizer.set_method(method)
        train(model, optimizer, 2)
        assert model.broadcast_buffers == model.require_backward_grad_sync == broadcasts


@CHECKS.add
def a_change_before_the_step_or_in_no_sync_still_ends_in_identical_workers(rank: int) -> None:
    for is_in_block in False, True:
        optimizer = wrap(local_sgd(100), model := DDP(mlp()))
        train(model, optimizer, 2)
        with model.no_sync():
            loss_of(model, rank, 2).backward()
            if is_in_block:
                optimizer.set_method(QUANTIZED)
        optimizer.set_method(QUANTIZED)
        optimizer.step()
        train(model, optimizer, 3)
        assert are_identical(model)
        assert optimizer.bytes_sent


@CHECKS.add
def a_ddp_averages_across_workers_while_any_of_its_optimizers_needs_it(rank: int) -> None:
    model = DDP(mlp())
    body, head = (
        ConsensusOptimizer(torch.optim.SGD(layer.parameters(), 0.1), QUANTIZED, model=model)
        for layer in model.module[::2]
    )
    for changed, is_averaged in (head, True), (body, False):
        changed.set_method(local_sgd(100))
        model.zero_grad()
        loss_of(model, rank, 0).backward()
        rows = of_all(model.module[0].weight.grad)
        assert bool((rows == rows[0]).all()) == is_averaged


@CHECKS.add
def rank_local_parameters_stay_so_under_local_steps(rank: int) -> None:
    model, centres = DDP(mlp()), nn.Parameter(torch.full((rank + 1,), float(rank)))
    inner = torch.optim.SGD([*model.parameters(), centres], 0.1)
    optimizer = ConsensusOptimizer(inner, QUANTIZED, model=model)
    for method in local_sgd(1), QUANTIZED:
        optimizer.set_method(method)
        train(model, optimizer, 2)
    assert centres.eq(rank).all()
    assert are_identical(model)


@CHECKS.add
def a_load_goes_back_to_the_method_of_its_step(rank: int) -> None:
    optimizer = wrap(QUANTIZED, model := DDP(mlp()))
    saved = []
    for method in QUANTIZED, STREAMING, local_sgd(2, state="control_variates"), EXACT:
        optimizer.set_method(method)
        train(model, optimizer, 3)
        states = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        train(model, optimizer, 3)
        saved.append((method, states, flat(model).clone()))
    for method, states, expected in (saved[each] for each in (1, 0, 2, 3, 0)):
        model.load_state_dict(states[0])
        optimizer.load_state_dict(copy.deepcopy(states[1]))
        assert optimizer.method == method
        train(model, optimizer, 3)
        assert same(flat(model), expected), method


@CHECKS.add
def the_method_survives_a_pickle_and_a_load_before_the_wrapper(rank: int) -> None:
    optimizer = wrap(local_sgd(2), model := DDP(mlp()))
    train(model, optimizer, 3)
    unchanged = copy.deepcopy(optimizer.state_dict())
    optimizer.set_method(QUANTIZED)
    train(model, optimizer, 1)
    assert pickle.loads(pickle.dumps(optimizer)).method == QUANTIZED
    if rank == 0:  # a copy on one rank must not count as a user of the connections
        assert copy.deepcopy(optimizer).method == QUANTIZED
    for saved, expected in (optimizer.state_dict(), QUANTIZED), (unchanged, local_sgd(3)):
        other = DDP(copy.deepcopy(model.module))
        inner = torch.optim.AdamW(other.parameters())
        inner.load_state_dict(copy.deepcopy(saved))
        resumed = ConsensusOptimizer(inner, local_sgd(3), model=other)
        train(other, resumed, 2)
        assert resumed.method == expected
    for method in STREAMING, QUANTIZED:
        optimizer.set_method(method)
        train(model, optimizer, 1)


@CHECKS.add
def a_new_wrapper_drops_the_other_workers_weights_only_if_asked(rank: int) -> None:
    optimizer = wrap(local_sgd(100), model := DDP(mlp()))
    train(model, optimizer, 2)
    with pytest.raises(ValueError, match=r"worker 0's weights.*set_method.*broadcast=True"):
        ConsensusOptimizer(optimizer.inner, local_sgd(4), model=model)
    assert not are_identical(model)
    optimizer = ConsensusOptimizer(optimizer.inner, QUANTIZED, model=model, broadcast=True)
    train(model, optimizer, 2)
    assert are_identical(model)


@CHECKS.add
def a_copy_between_the_wrapper_and_ddp_has_the_weights_of_rank_0(rank: int) -> None:
    torch.manual_seed(rank)
    optimizer = wrap(QUANTIZED, model := nn.Linear(6, 3))
    assert are_identical(copy.deepcopy(model))
    train(DDP(model), optimizer, 2)
    assert are_identical(model)


@CHECKS.add
def the_log_the_summary_and_the_records_go_on(rank: int) -> None:
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("consensus_opt").addHandler(handler)
    records: list[Any] = []
    optimizer = wrap(QUANTIZED, model := DDP(mlp()), telemetry=records.append)
    for method in QUANTIZED, local_sgd(2), EXACT, STREAMING:
        optimizer.set_method(method)
        train(model, optimizer, 4)
    optimizer.log_summary()
    logging.getLogger("consensus_opt").removeHandler(handler)

    assert [each.round for each in records] == list(range(1, len(records) + 1))
    assert [each.step for each in records] == [1, 2, 3, 4, 6, 8, *range(9, 17)]
    marks = {each.step: each.new_method.split("(")[0] for each in records if each.new_method}
    assert marks == {6: "local_sgd", 9: "quantized_gradients", 13: "controlled_streaming"}
    assert len({each.started for each in records}) == 1
    assert optimizer.summary()["rounds"] == len(records)
    assert optimizer.bytes_sent == sum(each.bytes_sent for each in records)
    if rank == 0:
        assert sum("Training starts" in each for each in lines) == 1
        assert sum("After step 4, training goes on with local_sgd" in each for each in lines) == 1
        assert sum("ended at step 16" in each for each in lines) == 1
        assert "the mean model was never formed" in lines[-1]


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    return run_selected(request, 4, CHECKS, timeout=400)


@pytest.mark.parametrize("name", CHECKS)
def test_on_four_ranks(results: list[dict[str, tuple[bool, Any]]], name: str) -> None:
    for has_passed, trace in (rank[name] for rank in results):
        assert has_passed, trace
