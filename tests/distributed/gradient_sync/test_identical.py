"""Identical workers check that they are identical, under DDP and its hook, on four ranks."""

import copy
from functools import partial
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, QuantizedState, RankMismatchError, quantized_gradients
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.gradient_sync import hook
from consensus_opt.prefix import patches
from consensus_opt.worker.log import run_log
from tests.distributed.gradient_sync.test_quantized import in_pairs, wrap
from tests.prefix.test_hook import hooked
from tests.support.differences import catching_differences
from tests.support.harness import RankFailed, run_ranks
from tests.support.launchers import Checks
from tests.support.problems import flat, loss_of, same
from tests.support.quantized import (
    finds_a_load_on_one_rank,
    flip_a_bit,
    network,
    start,
    step,
    warning_of,
)
from tests.support.shared_jobs import run_selected

CHECKS = Checks()


def with_a_new_log(model: nn.Module, inner: Any, **options: Any) -> Any:
    hook._CONNECTIONS.clear()
    return hooked(model, inner, QuantizedState(**options))


def as_with_nccl(model: nn.Module, inner: Any) -> Any:
    """Send and read the checksums on NCCL's schedule, over real connections."""
    transport = TorchTransport()
    transport.waits_on_device = True
    transport.takes_threads = False
    ddp = DDP(model)
    return ddp, ConsensusOptimizer(inner, quantized_gradients(), model=ddp, transport=transport)


def train(prepare: Any, rank: int, steps: int, odd: Any = (), after: int = 0) -> Any:
    """The ``odd`` ranks change one bit after so many steps, which no version counter shows."""
    model = network()
    ddp, optimizer = prepare(model, torch.optim.SGD(model.parameters(), lr=0.0))
    for number in range(steps):
        if number == after and rank in odd:
            flip_a_bit(model[2].weight)
        step(ddp, optimizer, rank, number)
    return optimizer


@CHECKS.add
def one_bit_gives_one_warning_which_the_summary_repeats(rank: int) -> None:
    found = "step 2 found that worker 2 differs from worker 0"
    with warning_of(rank, found, "1 of 6 parameters", "'2.weight'", "usual causes"):
        optimizer = train(wrap, rank, 5, odd=[2])
    assert optimizer.summary()["differed_at_step"] == 2
    with mock.patch.object(run_log.LOG, "log") as log:
        optimizer.log_summary()
    assert rank or found in log.call_args.args[2]


@CHECKS.add
def a_late_change_is_found_in_step_128(rank: int) -> None:
    with warning_of(rank, "step 128 found that worker 1 differs"):
        train(in_pairs, rank, 128, odd=[2, 3], after=16)


@CHECKS.add
def the_ranks_of_a_node_are_compared_too(rank: int) -> None:
    with warning_of(rank, "the ranks inside workers 0, 1 differ"):
        train(in_pairs, rank, 2, odd=[1, 3])
    with warning_of(rank, "inside worker 0"), pytest.warns(UserWarning, match="are one worker"):
        train(partial(with_a_new_log, replica_size=4), rank, 2, odd=[3])


@CHECKS.add
def a_load_on_one_rank_is_found(rank: int) -> None:
    finds_a_load_on_one_rank(wrap, rank)
    finds_a_load_on_one_rank(with_a_new_log, rank)
    finds_a_load_on_one_rank(as_with_nccl, rank, found_in=10)


@CHECKS.add
def an_optimizer_that_one_rank_loads_is_found(rank: int) -> None:
    _, ddp, optimizer = start(wrap)
    saved = copy.deepcopy(optimizer.state_dict())
    with warning_of(rank, "step 10 found that worker 0 differs from worker 1"):
        for number in range(10):
            if (number, rank) == (6, 0):
                optimizer.load_state_dict(saved)
            step(ddp, optimizer, rank, number)


@CHECKS.add
def the_summary_reads_a_check_that_no_step_has_read(rank: int) -> None:
    optimizer = train(as_with_nccl, rank, 2, odd=[1])
    (comparison,) = optimizer._worker.exchange.checker.comparisons
    pending, *_ = comparison._gather
    pending.wait()
    with warning_of(rank, "step 2 found that worker 1"):
        optimizer.log_summary()


@CHECKS.add
def ranks_that_have_joined_are_left_out(rank: int) -> None:
    def train_unevenly(prepare: Any, has_fault: bool) -> None:
        model, ddp, optimizer = start(prepare)
        with ddp.join():
            for number in range([0, 6, 2, 6][rank]):
                step(ddp, optimizer, rank, number)
                model[3].bias.data += has_fault and (rank, number) == (3, 2)

    for prepare in in_pairs, with_a_new_log, as_with_nccl:
        train_unevenly(prepare, has_fault=False)
    with warning_of(rank, "step 5 found that worker 3 differs from worker 1"):
        train_unevenly(wrap, has_fault=True)


@CHECKS.add
def weights_may_differ_during_a_pass_and_where_ddp_does_not_average(rank: int) -> None:
    for prepare in wrap, with_a_new_log:
        model = network()
        model[0].bias.requires_grad_(False)
        DDP._set_params_and_buffers_to_ignore_for_model(model, ["3.bias"])
        ddp, optimizer = prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        model[0].bias.data += rank
        for number in range(3):
            clean = model[2].weight.detach().clone()
            model[2].weight.data += 0.01 * rank  # as SAM perturbs them
            for _ in range(2):  # accumulation without no_sync()
                loss_of(ddp, rank, number).backward()
            model[2].weight.data.copy_(clean)
            optimizer.step()


@CHECKS.add
def the_hook_needs_no_optimizer(rank: int) -> None:
    model, ddp, _ = start(with_a_new_log)
    model[0].bias.data += rank == 1
    with warning_of(rank, "worker 1 differs", "'0.bias'"):
        for number in range(16):
            loss_of(ddp, rank, number).backward()


@CHECKS.add
def it_changes_no_number_and_can_be_turned_off(rank: int) -> None:
    unchecked = partial(wrap, method=quantized_gradients(check_identical=False))
    found = []
    for prepare in wrap, unchecked:
        model, ddp, optimizer = start(prepare)
        for number in range(3):
            step(ddp, optimizer, rank, number)
        sent = optimizer.bytes_sent, optimizer.transport.traffic()[0]
        found.append([flat(model), optimizer.state_dict(), sent, torch.get_rng_state()])
    assert same(*found)
    train(unchecked, rank, 2, odd=[1])
    train(partial(with_a_new_log, check_identical=False), rank, 2, odd=[1])
    dist.barrier()
    with pytest.raises(RankMismatchError, match="check_identical"):
        start(partial(in_pairs, method=quantized_gradients(check_identical=rank != 3)))


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    return run_selected(request, 4, CHECKS)


@pytest.mark.parametrize("name", CHECKS)
def test_on_four_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text


def under_the_command(rank: int, options: str) -> int:
    patches.start(f"replica-size=auto{options}")
    with catching_differences() as caught:
        train(lambda model, inner: (DDP(model), inner), rank, 2, odd=[1])
    return len(caught)


def test_the_command_checks_unless_it_is_told_not_to() -> None:
    assert run_ranks(2, under_the_command, "") == [1, 0]
    assert run_ranks(2, under_the_command, ",check-identical=no") == [0, 0]


def differ_unexpectedly(rank: int) -> None:
    train(wrap, rank, 2, odd=[1])


def test_the_harness_fails_a_job_that_does_not_expect_the_warning() -> None:
    with pytest.raises(RankFailed, match="worker 1 differs from worker 0"):
        run_ranks(2, differ_unexpectedly)
