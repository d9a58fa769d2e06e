"""``quantized_gradients()`` in the communication hook of DistributedDataParallel, on four ranks."""

import copy
import gc
import logging
import os
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from pytorch_optimizer import ScheduleFreeSGD
from torch import nn
from torch.distributed.algorithms import Join
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import (
    ConsensusOptimizer,
    PeerError,
    RankMismatchError,
    checkpoint,
    controlled_streaming,
    quantized_gradients,
)
from consensus_opt.backends import failure_detection
from consensus_opt.backends.ddp_hook import find_hook
from consensus_opt.gradient_sync import ddp as quantized
from consensus_opt.worker import checks
from consensus_opt.worker.log import run_log
from tests.support.harness import run_ranks, run_ranks_loosely
from tests.support.launchers import Checks
from tests.support.problems import embedding, flat, loss_of, same
from tests.support.quantized import follows_the_reference, network, resumes_bitwise, start, step
from tests.support.shared_jobs import run_selected

CHECKS = Checks()
FOUR_BITS = quantized_gradients()


def wrap(
    model: nn.Module, inner: Any, size: int | None = None, method: Any = FOUR_BITS, **options: Any
) -> tuple[DDP, ConsensusOptimizer]:
    ddp = DDP(model, bucket_cap_mb=0.004, **options)
    return ddp, ConsensusOptimizer(inner, method, model=ddp, replica_size=size, timeout=30)


in_pairs = partial(wrap, size=2)


def assert_identical(values: torch.Tensor) -> None:
    dist.all_gather(rows := [torch.empty_like(values) for _ in range(4)], values)
    assert all(torch.equal(row, rows[0]) for row in rows)


@contextmanager
def shared_folder() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as own:
        dist.broadcast_object_list(folders := [own])
        yield folders[0]
        dist.barrier()


@CHECKS.add
def four_nodes_of_one_rank_follow_the_reference(rank: int) -> None:
    follows_the_reference(partial(wrap, method=quantized_gradients(8)), rank, 4, 1, bits=8)
    follows_the_reference(partial(wrap, method=quantized_gradients(2)), rank, 4, 1, bits=2)
    summary = follows_the_reference(wrap, rank, 4, 1).summary()
    dist.all_reduce(sent := torch.tensor(summary["bytes_sent"]))
    blocks, headers = 9 + 2 + 57 + 1 + 2 + 1, 9 + 2 + 2 + 1 + 2 + 1  # Linear(6, 90) is one row
    assert sent == 4 * 2 * 3 * (blocks + headers) * 34  # steps, phases, peers, rows and their bytes


@CHECKS.add
def two_nodes_of_two_ranks_follow_the_reference(rank: int) -> None:
    follows_the_reference(partial(in_pairs, gradient_as_bucket_view=True), rank, 2, 2)
    follows_the_reference(partial(in_pairs, static_graph=True), rank, 2, 2)
    follows_the_reference(partial(in_pairs, method=quantized_gradients(2)), rank, 2, 2, bits=2)


@CHECKS.add
def the_optimizer_may_be_wrapped_before_the_model(rank: int) -> None:
    def wrap_first(model: nn.Module, inner: Any) -> Any:
        optimizer = ConsensusOptimizer(inner, FOUR_BITS, replica_size=2)
        return DDP(model), optimizer

    follows_the_reference(wrap_first, rank, 2, 2)


@CHECKS.add
def a_state_dict_resumes_bitwise(rank: int) -> None:
    resumes_bitwise(wrap, rank)
    resumes_bitwise(in_pairs, rank)


@CHECKS.add
def a_checkpoint_resumes_bitwise_and_under_the_other_method(rank: int) -> None:
    def resume(folder: str, first: int, **options: Any) -> tuple[nn.Module, Any]:
        model, ddp, optimizer = start(partial(in_pairs, **options))
        if first:
            checkpoint.load(folder, model, optimizer, first)
        for number in range(first, first + 3):
            step(ddp, optimizer, rank, number)
        checkpoint.save(folder, model, optimizer)
        return model, (ddp, optimizer)

    with shared_folder() as folder:
        model, going_on = resume(folder, 0)
        for number in range(3, 6):
            step(*going_on, rank, number)
        assert torch.equal(flat(resume(folder, 3)[0]), flat(model))
        resume(folder, 6, method=controlled_streaming())
        model, (_, optimizer) = resume(folder, 9)
        assert_identical(flat(model))
        assert optimizer.clock == 12


@CHECKS.add
def a_checkpoint_has_the_weights_and_the_state_once_and_opens_on_other_nodes(rank: int) -> None:
    model, ddp, optimizer = start(in_pairs)
    step(ddp, optimizer, rank, 0)
    with shared_folder() as folder:
        state = checkpoint.save(folder, model, optimizer)
        own = checkpoint.read(state / checkpoint.worker_name(rank, 4))
        large = own["model"]["2.weight"], own["optimizer"]["state"][2]["exp_avg"]
        assert not any(isinstance(each, torch.Tensor) for each in large)
        assert same(checkpoint.members(folder)[rank], model.state_dict())
        resumed, ddp, other = start(wrap)
        checkpoint.load(folder, resumed, other)
        assert same(flat(resumed), flat(model))
        assert same(other.state_dict()["state"], optimizer.state_dict()["state"])
        step(ddp, other, rank, 1)
        assert_identical(flat(resumed))
        dist.barrier()
        (state / "optimizer.pt").unlink(missing_ok=True)
        dist.barrier()
        with pytest.raises(RuntimeError, match=r"optimizer.pt is missing.*with all its files"):
            checkpoint.load(folder, resumed, other)


@CHECKS.add
def a_checkpoint_on_the_disks_of_the_nodes_resumes(rank: int) -> None:
    model, ddp, optimizer = start(in_pairs)
    step(ddp, optimizer, rank, 0)
    optimizer.state[model[2].weight]["exp_avg"] += rank == 1
    with shared_folder() as folder:
        checkpoint.save(disk := Path(folder, str(rank // 2)), model, optimizer)
        resumed, _, other = start(in_pairs)
        checkpoint.load(disk, resumed, other)
    assert same(flat(resumed), flat(model))
    assert same(other.state_dict()["state"], optimizer.state_dict()["state"])


@CHECKS.add
def a_checkpoint_of_plain_ddp_resumes(rank: int) -> None:
    plain, ddp, earlier = start(lambda model, inner: (DDP(model), inner))
    step(ddp, earlier, rank, 0)
    model, ddp, optimizer = start(in_pairs)
    model.load_state_dict(plain.state_dict())
    optimizer.load_state_dict(earlier.state_dict())
    step(ddp, optimizer, rank, 1)
    assert optimizer.state[model[0].bias]["step"] == 2
    assert_identical(flat(model))


@CHECKS.add
def large_buckets_are_sent_in_chunks_with_the_same_result(rank: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(quantized, "_CHUNK_BYTES", 2600)
        follows_the_reference(in_pairs, rank, 2, 2)
        _, ddp, optimizer = start(in_pairs)
        step(ddp, optimizer, rank, 0)
    residuals = optimizer.state_dict()["consensus"]["history"]["residuals"]
    assert len(residuals["sent"]) == 3, "the large matrix is alone, between two pieces"


@CHECKS.add
def workers_that_another_method_has_left_apart_become_identical(rank: int) -> None:
    model, ddp, optimizer = start(partial(wrap, method=controlled_streaming()))
    for number in range(3):
        step(ddp, optimizer, rank, number)
    optimizer.state[model[0].bias]["step"] -= rank % 2  # as after an overflow on these ranks
    resumed, ddp, other = start(wrap)
    resumed.load_state_dict(model.state_dict())
    other.load_state_dict(optimizer.state_dict())
    for number in range(3, 5):
        step(ddp, other, rank, number)
    assert_identical(flat(resumed))


class RunningNorm(torch.optim.SGD):
    """Has state in a list, in a Python number and in its group, as SOAP and Prodigy do."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        (group,) = self.param_groups
        for p in group["params"]:
            state = self.state[p]
            state.setdefault("factors", [torch.ones(())])[0].add_(p.grad.norm())
            state["sum"] = state.get("sum", 1.0) + p.grad.norm().item()
            group["sum"] = group.get("sum", 1.0) + p.grad.norm().item()
            p.sub_(p.grad / (state["factors"][0] + state["sum"] + group["sum"]))


@CHECKS.add
def a_running_script_may_change_to_this_method_with_any_optimizer(rank: int) -> None:
    for kind in torch.optim.AdamW, torch.optim.Adafactor, RunningNorm:
        model = network()
        ddp, optimizer = in_pairs(model, kind(model.parameters()), method=controlled_streaming())
        for number in range(3):
            step(ddp, optimizer, rank, number)
        optimizer.synchronize()
        if rank < 2:  # as if this worker had never used the parameter
            del optimizer.state[model[0].bias]
        ddp, optimizer = in_pairs(model, optimizer.inner)
        for number in range(3, 5):
            step(ddp, optimizer, rank, number)
        assert_identical(flat(model))
        if kind is torch.optim.AdamW:
            assert [optimizer.state[p]["step"] for p in model[0].parameters()] == [5, 2]


@CHECKS.add
def loss_scales_that_another_method_has_left_apart_become_identical(rank: int) -> None:
    def train(method: Any, is_fused: bool, saved: Any = None) -> Any:
        model, scaler = network(), torch.amp.GradScaler("cpu", 1024.0, growth_interval=5)
        inner = torch.optim.AdamW(model.parameters(), fused=is_fused)
        ddp, optimizer = wrap(model, inner, method=method)
        for each, earlier in zip((model, optimizer, scaler), saved or (), strict=False):
            each.load_state_dict(earlier.state_dict())
        applied = []
        for number in range(3):
            optimizer.zero_grad()
            factor = torch.inf if (number, rank) == (1, 2) and not saved else 1.0
            scaler.scale(factor * loss_of(ddp, rank, number)).backward()
            if not is_fused:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
            applied.append(optimizer.step_applied)
        return model, optimizer, scaler, applied

    for is_fused in False, True:
        saved = train(controlled_streaming(), is_fused)
        model, _, scaler, applied = train(FOUR_BITS, is_fused, saved)
        assert (scaler.get_scale(), applied) == (2048, [False, True, True])
        assert_identical(flat(model))


@CHECKS.add
def a_ddp_that_is_made_anew_is_quantized_from_its_second_step(rank: int) -> None:
    model = network()
    model[2].requires_grad_(False)
    ddp, optimizer = wrap(model, torch.optim.AdamW(model.parameters()))
    step(ddp, optimizer, rank, 0)
    ddp = DDP(model.requires_grad_())
    step(ddp, optimizer, rank, 1)
    before = optimizer.bytes_sent
    step(ddp, optimizer, rank, 2)
    assert optimizer.bytes_sent > 3 * before > 0
    assert_identical(flat(model))
    plain = DDP(model)  # the optimizer takes no further step, and so leaves this one alone
    loss_of(plain, rank, 3).backward()
    assert find_hook(plain) is None


@CHECKS.add
def the_summary_counts_each_backward_pass_that_ddp_would_have_sent(rank: int) -> None:
    model, ddp, optimizer = start(in_pairs)
    for passes in 3, 1:
        for number in range(passes):
            loss_of(ddp, rank, number).backward()
        optimizer.step()
    assert optimizer.summary()["ddp_bytes"] == 4 * flat(model).nbytes // 2


@CHECKS.add
def a_zero_redundancy_optimizer_joins_and_saves_as_without_the_wrapper(rank: int) -> None:
    model = network()
    inner = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)
    ddp, optimizer = in_pairs(model, inner)
    with Join([ddp, optimizer]):
        for number in range(2 + rank):
            step(ddp, optimizer, rank, number)
    assert_identical(flat(model))
    optimizer.consolidate_state_dict()
    assert rank or [each["step"] for each in optimizer.state_dict()["state"].values()] == [5] * 6


@CHECKS.add
def a_distributed_checkpoint_of_plain_ddp_loads_as_a_partial_one(rank: int) -> None:
    _, plain, earlier = start(lambda model, inner: (DDP(model), inner))
    step(plain, earlier, rank, 0)
    model, ddp, optimizer = start(in_pairs)
    with shared_folder() as folder:
        dcp.save({"both": list(get_state_dict(plain, earlier))}, checkpoint_id=folder)
        both = list(get_state_dict(ddp, optimizer))
        planner = dcp.DefaultLoadPlanner(allow_partial_load=True)
        dcp.load({"both": both}, checkpoint_id=folder, planner=planner)
    set_state_dict(ddp, optimizer, model_state_dict=both[0], optim_state_dict=both[1])
    assert same(flat(model), flat(plain))
    assert same(optimizer.state_dict()["state"], earlier.state_dict()["state"])


@CHECKS.add
def all_ranks_resume_from_the_state_of_rank_0(rank: int) -> None:
    model, ddp, optimizer = start(wrap)
    step(ddp, optimizer, rank, 0)
    dist.broadcast_object_list(saved := [copy.deepcopy(optimizer.state_dict())])
    model, ddp, optimizer = start(in_pairs)
    optimizer.load_state_dict(saved[0])
    step(ddp, optimizer, rank, 1)
    assert_identical(flat(model))


@CHECKS.add
def accumulation_sends_once_and_evaluation_sends_no_weights(rank: int) -> None:
    _, ddp, optimizer = start(in_pairs)
    step(ddp, optimizer, rank, 0)
    once = optimizer.bytes_sent
    with ddp.no_sync():
        loss_of(ddp, rank, 1).backward()
    loss_of(ddp, rank, 2).backward()
    optimizer.step()
    assert optimizer.bytes_sent == 2 * once
    before = optimizer.transport.traffic()[0]
    optimizer.eval()
    optimizer.train()
    assert optimizer.transport.traffic()[0] == before


@CHECKS.add
def an_overflow_on_one_rank_skips_one_step_on_all(
    rank: int,
) -> None:
    model, ddp, optimizer = start(wrap)
    scaler = torch.amp.GradScaler("cpu", 1024.0)
    for number in range(3):
        before = flat(model)
        optimizer.zero_grad()
        factor = torch.inf if (number, rank) == (1, 2) else 1.0
        scaler.scale(factor * loss_of(ddp, rank, number)).backward()
        scaler.step(optimizer)
        scaler.update()
        assert torch.equal(flat(model), before) == (number == 1)
    assert scaler.get_scale() == 512
    assert_identical(flat(model))


@CHECKS.add
def masked_and_missing_gradients_stay_so(rank: int) -> None:
    model = network()
    model[0].unused = nn.Parameter(torch.ones(70))
    inner = torch.optim.AdamW(model.parameters())
    ddp, optimizer = wrap(model, inner, find_unused_parameters=True)
    step(ddp, optimizer, rank, 0)  # it leaves residuals where the mask will be
    model[2].weight.register_hook(lambda gradient: gradient.tril())
    step(ddp, optimizer, rank, 1)
    assert model[0].unused.grad is None
    assert model[2].weight.grad.tril().any()
    assert not model[2].weight.grad.triu(1).any()


@CHECKS.add
def sparse_and_half_precision_gradients_are_averaged(rank: int) -> None:
    model = nn.Sequential(embedding()[0], nn.Linear(3, 3))
    ddp, optimizer = in_pairs(model, torch.optim.SGD(model.parameters(), lr=0.1))
    step(ddp, optimizer, rank, 0)
    assert model[0].weight.grad.is_sparse
    assert_identical(flat(model))
    model = network().bfloat16()
    ddp, optimizer = in_pairs(model, torch.optim.SGD(model.parameters(), lr=0.1))
    ddp(torch.full((1, 6), rank, dtype=torch.bfloat16)).sum().backward()
    assert_identical(model[0].weight.grad.float())


@CHECKS.add
def ddps_join_serves_ranks_with_fewer_batches(rank: int) -> None:
    model, ddp, optimizer = start(in_pairs)
    with ddp.join():
        for number in range(2 + rank):
            step(ddp, optimizer, rank, number)
    assert_identical(flat(model))
    with shared_folder() as folder:
        assert checkpoint.save(folder, model, optimizer).name == "step-00000005"
    with pytest.raises(RuntimeError, match=r"write 'with ddp_model.join\(\):'"), optimizer.join():
        pass


@CHECKS.add
def join_may_divide_by_the_ranks_that_have_data(rank: int) -> None:
    found = []
    for prepare in partial(in_pairs, method=quantized_gradients(8)), lambda m, o: (DDP(m), o):
        model, ddp, _optimizer = start(prepare)
        with ddp.join(divide_by_initial_world_size=False):
            for number in range(1 + rank):
                model.zero_grad()
                loss_of(ddp, rank, number).backward()
        found.append(model[2].weight.grad)
    assert (found[0] - found[1]).norm() < 0.03 * found[1].norm()


@CHECKS.add
def a_static_graph_may_have_several_buckets_in_its_first_pass(rank: int) -> None:
    model = network()
    model[0].register_forward_pre_hook(lambda _, x: x[0].bfloat16())
    model[0].bfloat16().register_forward_hook(lambda *arguments: arguments[2].float())
    ddp, optimizer = in_pairs(model, torch.optim.SGD(model.parameters()), static_graph=True)
    for number in range(3):
        step(ddp, optimizer, rank, number)
    assert_identical(flat(model))


@CHECKS.add
def each_rank_keeps_what_ddp_leaves_alone(rank: int) -> None:
    """Class centres of unequal sizes, a group that is added later, and unsynchronized buffers."""
    for wraps_first in False, True:
        model = network()
        model.register_buffer("queue", torch.full((2,), float(rank)))
        centres, added = (nn.Parameter(torch.full((n, 3), float(rank))) for n in (rank + 1, 2))
        inner = torch.optim.SGD([*model.parameters(), centres])
        if wraps_first:
            optimizer = ConsensusOptimizer(inner, FOUR_BITS, model=model, replica_size=2)
        ddp = DDP(model, broadcast_buffers=False)
        if not wraps_first:
            optimizer = ConsensusOptimizer(inner, FOUR_BITS, model=ddp, replica_size=2)
        optimizer.add_param_group({"params": [added]})
        assert model.queue.eq(rank).all()
        step(ddp, optimizer, rank, 0)
        optimizer.synchronize()
        assert optimizer.consensus_distance() == 0
        with shared_folder() as folder:
            checkpoint.save(folder, model, optimizer)
            centres.data += 1
            checkpoint.load(folder, model, optimizer)
        assert torch.cat([centres, added]).eq(rank).all()
        assert_identical(flat(model))


def with_rank_local_tensors(rank: int) -> nn.Module:
    """Return a network whose further tensors hold the rank; DDP is told to ignore ``expert``."""
    model = network()
    model.register_buffer("queue", torch.full((2,), float(rank)))
    model.frozen = nn.Parameter(model.queue.clone(), requires_grad=False)
    model.expert = nn.Parameter(model.queue.clone())
    model._ddp_params_and_buffers_to_ignore = ["expert"]
    model[3].bias.data.fill_(rank)
    return model


@CHECKS.add
def an_explicit_broadcast_covers_what_ddp_leaves_alone(rank: int) -> None:
    model = with_rank_local_tensors(rank)
    head, added, centres = (nn.Parameter(torch.full((n,), float(rank))) for n in (2, 2, rank + 1))
    inner = torch.optim.SGD([*model.parameters(), head, centres])
    ddp = DDP(model, broadcast_buffers=False, init_sync=False)
    optimizer = ConsensusOptimizer(inner, FOUR_BITS, model=ddp, replica_size=2, broadcast=True)
    optimizer.add_param_group({"params": [added]})
    assert not torch.cat([head, added, model.queue, model.frozen, model[3].bias]).any()
    step(ddp, optimizer, rank, 0)
    optimizer.synchronize()
    assert torch.cat([centres, model.expert]).eq(rank).all()


@CHECKS.add
def a_later_ddp_without_init_sync_starts_from_rank_0(rank: int) -> None:
    for options, source in ({}, 0), ({"broadcast": False}, rank):
        model = with_rank_local_tensors(rank)
        average = copy.deepcopy(model)
        inner = torch.optim.SGD(model.parameters())
        discarded = [ConsensusOptimizer(inner, FOUR_BITS)]
        optimizer = ConsensusOptimizer(inner, FOUR_BITS, model=model, timeout=30, **options)
        optimizer.models.append(average)
        if rank == 1:
            discarded.clear()
            gc.collect()
        DDP(model, init_sync=False)
        for each in model, average:
            assert torch.cat([each.frozen, each[3].bias]).eq(source).all()
            assert each.expert.eq(rank).all()


@CHECKS.add
def the_start_sends_only_what_has_changed_since_ddp_sent_the_model(rank: int) -> None:
    ddp = DDP(model := network())
    model[3].bias.data += rank
    with mock.patch.object(checks, "broadcast", wraps=checks.broadcast) as sent:
        ConsensusOptimizer(torch.optim.SGD(model.parameters()), FOUR_BITS, model=ddp)
    assert sum(call.args[1].nbytes for call in sent.call_args_list) == model[3].bias.nbytes
    assert torch.equal(flat(model), flat(network()))


@CHECKS.add
def a_layer_that_is_reset_and_then_added_starts_from_rank_0(rank: int) -> None:
    model = network()
    head = list(model[3].parameters())
    others = [p for p in model.parameters() if all(p is not each for each in head)]
    ddp, optimizer = in_pairs(model, torch.optim.SGD(others))
    step(ddp, optimizer, rank, 0)
    nn.init.constant_(model[3].bias, 1 + rank)
    optimizer.add_param_group({"params": head})
    assert model[3].bias.eq(1).all()
    if rank == 1:
        optimizer.add_param_group({"params": [nn.Parameter(torch.ones(2))]})
    step(ddp, optimizer, rank, 1)
    assert_identical(flat(model))


@CHECKS.add
def a_schedule_free_optimizer_evaluates_on_one_rank(rank: int) -> None:
    model = network()
    ddp, optimizer = in_pairs(model, ScheduleFreeSGD(model.parameters(), lr=0.1))
    for number in range(3):
        optimizer.train()
        step(ddp, optimizer, rank, number)
    trained = flat(model)
    if rank == 0:
        optimizer.eval()
        assert not torch.allclose(flat(model), trained)
        optimizer.train()
    torch.testing.assert_close(flat(model), trained)


@CHECKS.add
def the_log_of_a_model_with_buffers_asks_for_no_mean_model(rank: int) -> None:
    model = network().append(nn.BatchNorm1d(3))
    ddp, optimizer = in_pairs(model, torch.optim.SGD(model.parameters()))
    with mock.patch.object(run_log.LOG, "log") as log:
        step(ddp, optimizer, rank, 0)
        optimizer.log_summary()
    if rank == 0:
        assert [call.args[0] for call in log.call_args_list] == [logging.INFO] * 2


@CHECKS.add
def mistakes_are_named(rank: int) -> None:
    model = network()
    inner = torch.optim.SGD(model.parameters())
    with pytest.raises(ValueError, match=r"write model=DDP\(model\)"):
        step(model, ConsensusOptimizer(inner, FOUR_BITS), rank, 0)
    (ddp := DDP(model)).register_comm_hook(None, fp16_compress_hook)
    with pytest.raises(RuntimeError, match=r"leave register_comm_hook\(\) out"):
        ConsensusOptimizer(inner, FOUR_BITS, model=ddp)
    with pytest.raises(RankMismatchError, match=r"rank 2 has .method.s gradient_bits: 2"):
        start(partial(wrap, method=quantized_gradients(2 if rank == 2 else 4)))
    with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
        ddp = DDP(network())
    with pytest.raises(ValueError, match=r"python_reducer.*at its default"):
        ConsensusOptimizer(torch.optim.SGD(ddp.parameters()), FOUR_BITS, model=ddp)
    partly = nn.Sequential(DDP(network()), nn.Linear(3, 3))
    with pytest.warns(UserWarning, match=r"2 parameters, such as '1.weight', train outside"):
        ConsensusOptimizer(torch.optim.SGD(partly.parameters()), FOUR_BITS, model=partly)


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest) -> list[dict[str, tuple[bool, Any]]]:
    return run_selected(request, 4, CHECKS, timeout=300)


@pytest.mark.parametrize("name", CHECKS)
def test_R270_R275_R276_quantized_gradients(
    results: list[dict[str, tuple[bool, Any]]], name: str
) -> None:
    for passed, error in (each[name] for each in results):
        assert passed, error


def three_nodes_of_two_ranks(rank: int, folder: Path) -> Any:
    optimizer = follows_the_reference(in_pairs, rank, 3, 2)
    checkpoint.save(folder, optimizer.models[0], optimizer)
    return flat(optimizer.models[0]), optimizer.state_dict()["state"]


def resume_on_two_ranks(rank: int, folder: Path, saved: Any) -> torch.Tensor:
    warnings.filterwarnings("error", module="consensus_opt")
    model, ddp, optimizer = start(wrap)
    checkpoint.load(folder, model, optimizer)
    assert same((flat(model), optimizer.state_dict()["state"]), saved)
    step(ddp, optimizer, rank, 4)
    return flat(model)


def test_R272_three_nodes_follow_the_reference_and_two_resume_them(tmp_path: Path) -> None:
    saved = run_ranks(6, three_nodes_of_two_ranks, tmp_path)[0]
    assert same(*run_ranks(2, resume_on_two_ranks, tmp_path, saved))


def lose_rank_2(rank: int) -> Any:
    failure_detection._LAST_RANK_SECONDS = 0.1
    warnings.simplefilter("ignore")
    _, ddp, optimizer = start(wrap)
    for number in range(3):
        step(ddp, optimizer, rank, number)
    dist.barrier()
    if rank == 2:
        os._exit(0)
    with pytest.raises(PeerError) as raised:
        step(ddp, optimizer, rank, 3)
    return raised.value.ranks


def test_R271_a_dead_rank_is_named_in_the_backward_pass() -> None:
    assert run_ranks_loosely(3, lose_rank_2, lost=[2])[:2] == [(2,), (2,)]
