"""Scripts that know nothing of the package, in ranks that run under the prefix."""

import copy
import gc
import io
import os
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, redirect_stderr
from functools import partial
from itertools import count
from typing import Any
from unittest import mock
from weakref import ref

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable import replicate
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, local_sgd, quantized_gradients
from consensus_opt.backends import departures
from consensus_opt.prefix import job as prefixed_job
from consensus_opt.prefix import patches
from tests.distributed.backends.test_departures import wait_until
from tests.prefix.test_hook import hooked, trained
from tests.support.harness import run_ranks
from tests.support.launchers import Checks, run_checks
from tests.support.problems import flat, loss_of
from tests.support.quantized import follows_the_reference, network, start, step
from tests.support.shared_jobs import selected

CHECKS = Checks()
AUTO = "replica-size=auto"
EIGHT_BITS = f"method={b'quantized_gradients(bits=8)'.hex()}"


def plain(model: nn.Module, inner: Any, hook: Any = None, **options: Any) -> tuple[DDP, Any]:
    ddp = DDP(model, **options)
    if hook is not None:
        ddp.register_comm_hook(None, hook)
    return ddp, inner


def assert_identical(model: nn.Module) -> None:
    dist.all_gather_object(rows := [None] * dist.get_world_size(), flat(model))
    assert all(torch.equal(row, rows[0]) for row in rows)


@contextmanager
def saying(rank: int, *parts: str) -> Iterator[None]:
    """Check that rank 0 prints one line for each of these parts, and the other ranks nothing."""
    with redirect_stderr(io.StringIO()) as printed:
        yield
    lines = [line for line in printed.getvalue().splitlines() if line.startswith("consensus_opt")]
    assert len(lines) == (0 if rank else len(parts)), lines
    assert all(part in line for part, line in zip(parts, lines, strict=False)), lines


@CHECKS.add
def on_one_node_each_rank_is_a_worker_and_all_wrappers_share_a_start_line(rank: int) -> None:
    with saying(rank, "Training starts on 4 workers of 1 rank"):
        follows_the_reference(plain, rank, 4, 1)
        follows_the_reference(partial(plain, static_graph=True, init_sync=False), rank, 4, 1)


@CHECKS.add
def the_hooks_of_torch_that_only_compress_are_replaced(rank: int) -> None:
    def built_in(model: nn.Module, inner: Any) -> tuple[DDP, Any]:
        ddp = DDP(model)
        ddp._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
        with pytest.raises(RuntimeError, match="only be called once"):
            ddp.register_comm_hook(None, default_hooks.allreduce_hook)
        return ddp, inner

    follows_the_reference(partial(plain, hook=default_hooks.fp16_compress_hook), rank, 4, 1)
    follows_the_reference(built_in, rank, 4, 1)


@CHECKS.add
def a_hook_of_the_script_runs(rank: int) -> None:
    def zeros(state: Any, bucket: Any) -> Any:
        future = torch.futures.Future()
        future.set_result(bucket.buffer().zero_())
        return future

    zeros.__annotations__ = {}
    with saying(rank, "Nothing is quantized in a DDP with a hook of its own"):
        model, ddp, optimizer = start(partial(plain, hook=zeros))
        for number in range(2):
            step(ddp, optimizer, rank, number)
    assert not any(p.grad.any() for p in model.parameters())
    with saying(rank):
        assert torch.equal(trained(hooked, rank), trained(plain, rank))


@CHECKS.add
def subclasses_copies_replicate_and_compile_get_the_hook(rank: int) -> None:
    class Subclass(DDP):
        pass

    expected = trained(hooked, rank)
    for wrap in Subclass, replicate, lambda model: torch.compile(DDP(model), backend="eager"):
        assert torch.equal(trained(lambda model, inner: (wrap(model), inner), rank), expected)  # noqa: B023
    twin = copy.deepcopy(DDP(network()))
    optimizer = torch.optim.AdamW(twin.parameters(), lr=0.01)
    for number in range(4):
        step(twin, optimizer, rank, number)
    assert torch.equal(flat(twin), expected)


@CHECKS.add
def one_rank_may_copy_evaluate_and_pickle_a_wrapper(rank: int) -> None:
    model, ddp, optimizer = start(plain)
    step(ddp, optimizer, rank, 0)
    if rank == 0:
        with torch.no_grad():
            loss_of(copy.deepcopy(ddp).module, rank, 0)
        torch.save(ddp, file := io.BytesIO())
        assert b"consensus_opt" not in file.getvalue()
    step(ddp, optimizer, rank, 1)
    assert_identical(model)


@CHECKS.add
def rebuilt_wrappers_leave_nothing_behind(rank: int) -> None:
    def held() -> tuple[int, int]:
        gc.collect()
        return len(os.listdir("/proc/self/fd")), threading.active_count()

    trained(plain, rank)
    wait_until(lambda: dist.group.WORLD in departures.GONE)  # the job's lifelines are open
    before = held()
    for _ in range(3):
        model, ddp, optimizer = start(plain)
        step(ddp, optimizer, rank, 0)
    weight = ref(model[0].weight)
    del model, ddp, optimizer
    assert all(now <= earlier for now, earlier in zip(held(), before, strict=True))
    gc.collect()
    assert weight() is None


@CHECKS.add
def two_wrappers_train_in_one_backward_pass(rank: int) -> None:
    (first, one, _), (second, other, _) = start(plain), start(plain)
    alone, third, _ = start(hooked)
    for number in range(2):
        (loss_of(one, rank, number) + loss_of(other, rank, number)).backward()
        loss_of(third, rank, number).backward()
    for gradients in zip(
        *((p.grad for p in m.parameters()) for m in (first, second, alone)), strict=True
    ):
        assert all(torch.equal(each, gradients[0]) for each in gradients)


@CHECKS.add
def all_ranks_skip_a_step_that_overflows_under_no_sync_on_one(rank: int) -> None:
    model, ddp, optimizer = start(plain)
    scaler = torch.amp.GradScaler("cpu", 1024.0)
    for number in range(3):
        before = flat(model)
        optimizer.zero_grad()
        for context in ddp.no_sync, nullcontext:
            factor = torch.inf if (number, rank, context) == (1, 2, ddp.no_sync) else 1.0
            with context():
                scaler.scale(factor * loss_of(ddp, rank, number)).backward()
        scaler.step(optimizer)
        scaler.update()
        assert torch.equal(flat(model), before) == (number == 1)
    assert flat(model).isfinite().all()
    assert_identical(model)


@CHECKS.add
def a_rank_without_any_batch_may_join(rank: int) -> None:
    model, ddp, optimizer = start(plain)
    with ddp.join():
        for number in range(rank):
            step(ddp, optimizer, rank, number)
    assert_identical(model)


@CHECKS.add
def a_sub_group_is_left_alone(rank: int) -> None:
    pair, _ = dist.new_subgroups(2)
    with saying(rank, "Nothing is quantized over a sub-group"):
        trained(partial(plain, process_group=pair), rank)


@CHECKS.add
def nodes_are_those_of_the_launcher_or_else_of_the_hosts(rank: int) -> None:
    def size(hosts: str, local_size: int = 1) -> Any:
        described = [f'["{AUTO}", "{host}", {local_size}]' for host in hosts]
        return patches.start(AUTO).replica_size(described)

    assert [size("aaaa", 4), size("aaaa", 2), size("abab", 2)] == [1, "node", "node"]
    assert [size("aaaa"), size("aabb"), size("abab"), size("aaaabb")] == [1, 2, 1, 2]


@CHECKS.add
def the_method_of_a_script_wins_also_after_a_warm_up(rank: int) -> None:
    """It comes last, because the prefix is idle from here on."""
    model, ddp, inner = start(plain)
    step(ddp, inner, rank, 0)
    optimizer = ConsensusOptimizer(inner, local_sgd(2), model=ddp)
    step(ddp, optimizer, rank, 1)
    assert optimizer.consensus_distance() > 0
    step(ddp, optimizer, rank, 2)
    assert_identical(model)

    def wrapped(model: nn.Module, inner: Any) -> tuple[DDP, Any]:
        return DDP(model), ConsensusOptimizer(inner, quantized_gradients(8), replica_size=2)

    follows_the_reference(wrapped, rank, 2, 2, bits=8)


def with_the_prefix(rank: int, names: list[str]) -> Any:
    patches.start(AUTO)
    return run_checks(rank, {name: CHECKS[name] for name in names})


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> list[Any]:
    names = selected(request, CHECKS, "name")
    return run_ranks(4, with_the_prefix, names)


@pytest.mark.parametrize("name", CHECKS)
def test_on_four_ranks(outcomes: list[Any], name: str) -> None:
    for has_passed, text in (each[name] for each in outcomes):
        assert has_passed, text


def on_two_nodes(rank: int, options: str, variables: dict[str, str], bits: int) -> None:
    os.environ.update(variables, LOCAL_RANK=str(rank % 2))
    patches.start(options)
    with saying(rank, "Training starts on 2 workers of 2 ranks"):
        follows_the_reference(plain, rank, 2, 2, bits)


def test_a_worker_is_a_node_or_what_the_option_says() -> None:
    run_ranks(4, on_two_nodes, AUTO, {"LOCAL_WORLD_SIZE": "2"}, 4)
    run_ranks(4, on_two_nodes, f"replica-size=2,{EIGHT_BITS}", {}, 8)


def without_ddp(rank: int, way: str, said: str) -> None:
    warnings.simplefilter("ignore")
    patches.start(AUTO)
    model = network()
    if way == "FSDP2":
        fully_shard(model)
    elif way == "FSDP1":
        model = FullyShardedDataParallel(model, device_id=torch.device("cpu"))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    with saying(rank):  # torch.distributed.checkpoint takes such a step before it loads
        optimizer.step()
    optimizer.param_groups[0]["lr"] = 0.1
    with saying(rank, said):
        for number in range(2):
            loss_of(model, rank, number).backward()
            for parameter in model.parameters() if way == "all-reduce" else ():
                dist.all_reduce(parameter.grad)
            optimizer.step()


@pytest.mark.parametrize(
    ("ranks", "way", "said"),
    [
        (2, "FSDP2", "shards over all 2 ranks; write --replica-size N"),
        (2, "FSDP1", "under FSDP"),
        (2, "all-reduce", "in place of an all-reduce of your own, write"),
        (1, "alone", "Nothing is quantized in a job of one process"),
    ],
)
def test_one_line_says_that_nothing_is_quantized(ranks: int, way: str, said: str) -> None:
    run_ranks(ranks, without_ddp, way, said)


def with_an_odd_rank(rank: int, options: str | None) -> tuple[int, ...] | str:
    if rank != 1 or options:
        patches.start(options if rank == 1 else AUTO)
    _, ddp, optimizer = start(plain)
    if rank == 1 and not options:
        return "no prefix"  # it would wait in its all-reduce until the launcher ends the job
    with pytest.raises(RuntimeError) as raised:
        step(ddp, optimizer, rank, 0)
    return str(raised.value)


def test_a_rank_without_the_prefix_or_with_other_options_is_named() -> None:
    for text in run_ranks(3, with_an_odd_rank, None)[::2]:
        assert "rank 1 did not start with consensus-opt run" in text
    for text in run_ranks(3, with_an_odd_rank, f"{AUTO},{EIGHT_BITS}"):
        assert f"rank 1 has {AUTO},method=quantized_gradients(bits=8), and the others" in text
        assert f"the others have {AUTO}" in text


def without_having_met(rank: int) -> None:
    """DeepSpeed's ranks may arrive at any time, so they get a line first, and the error later."""
    if rank == 0:
        with (
            mock.patch.object(prefixed_job.process_groups, "job_timeout", return_value=1.0),
            mock.patch.object(departures.time, "monotonic", side_effect=count(step=0.3)),
            saying(rank, "waits for rank 1, which is slow or did not start with"),
            pytest.raises(RuntimeError, match="rank 1 did not start"),
        ):
            patches.start(AUTO).agree_on_replica_size(have_met=False)


def test_ranks_that_have_not_met_wait_for_the_timeout_and_say_for_whom() -> None:
    run_ranks(2, without_having_met)
