"""Tests of ``replica_size`` under Horovod, after a plain ``hvd.init()``."""

import tempfile
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from consensus_opt import ConsensusOptimizer, RankMismatchError, streaming
from consensus_opt.backends import node
from tests.engines import replicas
from tests.engines.horovod.habits import assert_resumes
from tests.engines.horovod.rank import (
    FOUR,
    FOUR_OVER_MPI,
    TIMEOUT,
    hvd,
    on_ranks,
    process_set,
    usual,
    wrap,
)
from tests.support.problems import embedding, flat, loss_of, mlp, same, train

in_pairs = partial(wrap, replica_size=2)


@on_ranks(FOUR, FOUR_OVER_MPI)
def test_workers_of_two_ranks_accumulate_and_clip_as_a_plain_loop_does() -> None:
    replicas.follows_a_plain_loop(partial(in_pairs, backward_passes_per_step=2), hvd.rank())


@on_ranks(FOUR)
def test_over_horovod_a_step_of_nodes_waits_for_one_cycle_and_a_backward_pass_for_none() -> None:
    """Each cycle crosses the network several times. Operations that start together share one."""
    log: list[str] = []

    def noting(event: str, method: Any) -> Any:
        return lambda *arguments, **options: log.append(event) or method(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        for name in "_start", "_finish":
            patch.setattr(
                hvd.HorovodTransport, name, noting(name, getattr(hvd.HorovodTransport, name))
            )
        seen = replicas.operations_of_a_step(
            partial(in_pairs, transport="horovod"), hvd.rank(), log
        )
    assert seen == {"backward": [], "step": ["_start", "_start", "_finish", "_finish"]}


@on_ranks(FOUR)
def test_the_ranks_of_all_workers_start_from_rank_0() -> None:
    replicas.starts_from_rank_0(wrap, hvd.rank())


@on_ranks(FOUR)
def test_the_ranks_of_a_worker_agree_on_overflow() -> None:
    replicas.agrees_on_overflow(in_pairs, hvd.rank())


@on_ranks(FOUR)
def test_gradients_that_are_not_averaged_yet_are_averaged_in_step() -> None:
    replicas.averages_what_is_left_in_step(in_pairs, hvd.rank())


@on_ranks(FOUR)
def test_workers_of_two_ranks_stream_and_resume() -> None:
    with tempfile.TemporaryDirectory() as folder:
        replicas.resumes_a_round_in_flight(in_pairs, hvd.rank(), Path(hvd.broadcast_object(folder)))
        hvd.barrier()
    replicas.resumes_as_simulated(in_pairs, hvd.rank() // 2, 2, "in the background")


@on_ranks(FOUR)
def test_workers_of_two_ranks_resume_from_what_rank_0_has_saved() -> None:
    def start() -> tuple[torch.nn.Module, ConsensusOptimizer]:
        model = mlp()
        return model, in_pairs(torch.optim.AdamW(model.parameters()), streaming(compress="int8"))

    (saved, old), (model, optimizer) = start(), start()
    train(saved, old, range(3), hvd.rank())
    old.eval()
    if hvd.rank() == 0:
        model.load_state_dict(saved.state_dict())
        optimizer.load_state_dict(old.state_dict())
    hvd.broadcast_parameters(model.state_dict(), 0)
    hvd.broadcast_optimizer_state(optimizer, 0)
    train(model, optimizer, range(3, 7), hvd.rank())
    hvd.join()
    rows = hvd.allgather_object(flat(model))
    assert [same(rows[0], row) for row in rows] == [True, True, False, False]
    assert same(rows[2], rows[3])
    assert optimizer.clock == 7


@on_ranks(FOUR)
def test_unnamed_collectives_of_the_script_match_though_nodes_make_different_calls() -> None:
    model, inner = usual()
    optimizer = in_pairs(inner, streaming(), transport="horovod")
    for step in range(3):
        if hvd.rank() < 2:  # the other node has no gradients to send
            loss_of(model, hvd.rank(), step).backward()
        optimizer.step()
        assert hvd.allreduce(torch.full((step + 1,), float(hvd.rank()))).mean() == 1.5
    optimizer.eval()
    hvd.broadcast_parameters([p.detach() for p in model.parameters()], 0)


@on_ranks(FOUR)
def test_a_rank_without_a_batch_may_reach_the_scripts_collective_first() -> None:
    model, inner = usual()
    optimizer, alone = in_pairs(inner), mlp()
    loss_of(alone, hvd.rank() // 2, 0).backward()
    for call in (
        partial(hvd.allreduce, torch.ones(1)),
        lambda: hvd.synchronize(hvd.allreduce_async(torch.ones(1), name="metric")),
        lambda: hvd.broadcast_parameters({"metric": torch.ones(1)}, 0),
        hvd.barrier,
        partial(hvd.allgather_object, 1),
    ):
        model.load_state_dict(alone.state_dict())
        optimizer.zero_grad()
        if hvd.rank() % 2 == 0:
            loss_of(model, hvd.rank() // 2, 0).backward()
        call()
        optimizer.step()
        torch.testing.assert_close(model[0].bias.grad, alone[0].bias.grad / 2)


@on_ranks(FOUR)
def test_unnamed_asynchronous_calls_match_after_one_node_has_skipped_its_pass() -> None:
    model, inner = usual()
    optimizer = in_pairs(inner, transport="horovod")
    for step in range(3):
        if hvd.rank() == 0:
            loss_of(model, 0, step).backward()
        handles = [hvd.allreduce_async(torch.full((n,), float(hvd.rank()))) for n in (1, 2)]
        assert [hvd.synchronize(each).sum() for each in handles] == [1.5, 3.0]
        optimizer.step()


@on_ranks(FOUR)
def test_a_rank_may_have_no_batch_right_after_a_skipped_step() -> None:
    for set_to_none in True, False:
        model, inner = usual()
        optimizer, alone = in_pairs(inner, backward_passes_per_step=2), mlp()
        loss_of(alone, hvd.rank() // 2, 0).backward()
        for _ in range(2):
            loss_of(model, hvd.rank(), 1).backward()
        optimizer.synchronize()
        model.zero_grad(set_to_none)
        for _ in range(2 * (hvd.rank() % 2)):
            loss_of(model, hvd.rank() // 2, 0).backward()
        optimizer.step()
        torch.testing.assert_close(model[0].bias.grad, alone[0].bias.grad)


@on_ranks(FOUR)
def test_a_write_after_synchronize_is_averaged_unless_the_step_skips_that() -> None:
    model, inner = usual()
    optimizer = in_pairs(inner)
    for context, expected in (nullcontext, 0.5), (optimizer.skip_synchronize, hvd.rank() % 2):
        loss_of(model, hvd.rank(), 0).backward()
        optimizer.synchronize()
        model[0].bias.grad.fill_(hvd.rank() % 2)
        with context():
            optimizer.step()
        assert set(model[0].bias.grad.tolist()) == {expected}


@on_ranks(FOUR)
def test_a_write_through_data_after_synchronize_is_averaged_by_the_next_call() -> None:
    model, inner = usual()
    optimizer = in_pairs(inner)
    for call in optimizer.step, optimizer.synchronize:
        loss_of(model, hvd.rank(), 0).backward()
        optimizer.synchronize()
        model[0].bias.grad.data.fill_(hvd.rank() % 2)
        call()
        assert set(model[0].bias.grad.tolist()) == {0.5}


@on_ranks(FOUR)
def test_ranks_of_a_worker_may_validate_on_different_numbers_of_batches_and_join() -> None:
    model, inner = usual()
    optimizer = in_pairs(inner)
    for _ in range(2):
        train(model, optimizer, range(2), hvd.rank())
        for _ in range(1 + hvd.rank() % 2):
            hvd.allreduce(torch.ones(1), name="metric")
        hvd.join()
    rows = hvd.allgather_object(flat(model))
    assert all(same(rows[0], row) for row in rows)


@on_ranks(FOUR)
def test_a_rank_that_trains_while_its_partner_has_joined_raises_at_once() -> None:
    model, inner = usual()
    in_pairs(inner)
    if hvd.rank() % 2:
        with pytest.raises(RankMismatchError, match="give the ranks of a worker equally many"):
            loss_of(model, hvd.rank(), 0).backward()
    hvd.join()


@on_ranks(FOUR)
def test_mistakes_with_replica_size_are_named() -> None:
    replicas.names_mistakes(in_pairs, hvd.rank())
    with pytest.raises(ValueError, match="leave it out with process_set="):
        in_pairs(usual()[1], process_set=[process_set(0, 2), process_set(1, 3)][hvd.rank() % 2])


@on_ranks(FOUR)
def test_workers_that_span_machines_average_over_the_transport_of_the_rounds() -> None:
    own = type(wrap(usual()[1]).transport)
    with mock.patch.object(node, "machine", return_value=str(hvd.rank())):
        for name, inside in ("gloo", own), ("horovod", hvd.HorovodTransport):
            named = partial(in_pairs, transport=name)
            replicas.follows_a_plain_loop(named, hvd.rank(), inside=inside)


@on_ranks(FOUR)
def test_the_ranks_of_a_node_are_one_worker_also_in_consensus_optimizer() -> None:
    by_node = partial(ConsensusOptimizer, replica_size="node", timeout=TIMEOUT)
    replicas.follows_a_plain_loop(by_node, hvd.rank(), [range(4)])


@on_ranks(FOUR)
def test_workers_of_two_ranks_get_the_state_that_rank_0_has_loaded() -> None:
    assert_resumes(embedding(), torch.optim.SparseAdam, 2)
