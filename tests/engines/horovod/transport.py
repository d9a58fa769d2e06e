"""Tests of HorovodTransport; the oracle is StackedTransport, or arithmetic in double precision."""

import os
from unittest import mock

import pytest
import torch
from torch import nn

from consensus_opt import StackedTransport, gossip_sgd
from consensus_opt.backends import process_groups
from consensus_opt.prefix.horovod import _store_of_all_ranks
from consensus_opt.topology import topology
from tests.engines.horovod.rank import (
    FOUR,
    FOUR_OVER_MPI,
    TIMEOUT,
    TWO,
    bare,
    hvd,
    on_ranks,
    process_set,
    wrap,
)
from tests.support.problems import random_rows, stacked
from tests.support.topologies import exchange

DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.float64)


@on_ranks(TWO, FOUR, FOUR_OVER_MPI)
def test_an_exchange_is_bitwise_identical_to_that_of_stacked_workers() -> None:
    transport = hvd.HorovodTransport(timeout=TIMEOUT)
    rank, n = transport.rank, transport.size
    for dtype in DTYPES:
        rows = random_rows(n, 1003, dtype=dtype)
        for name in ("ring", "star", "one_peer_exponential", "base2"):
            transport.bucket_bytes = 2048 if name == "ring" else 8 << 20
            mixing = topology(name).mixing(n, 1)
            mine, all_rows = rows[rank].clone(), rows.clone()
            exchange(transport, mine, mixing)
            exchange(StackedTransport(n), all_rows, mixing)
            assert torch.equal(mine, all_rows[rank]), (name, dtype)


@on_ranks(TWO, FOUR, FOUR_OVER_MPI)
def test_a_mean_is_the_mean_in_double_precision_and_identical_on_all_ranks() -> None:
    transport = hvd.HorovodTransport(timeout=TIMEOUT)
    for dtype in DTYPES:
        rows = random_rows(transport.size, 1003, dtype=dtype)
        transport.mean(mine := rows[transport.rank].clone())
        assert (transport.gather(mine) == mine).all()
        torch.testing.assert_close(mine, rows.double().mean(0).to(dtype))


@on_ranks(TWO, FOUR, FOUR_OVER_MPI)
def test_broadcast_and_gather_carry_the_bytes_of_any_dtype() -> None:
    transport = hvd.HorovodTransport(timeout=TIMEOUT, bucket_bytes=100)
    for dtype in (*DTYPES, torch.int64, torch.bool):
        rows = (random_rows(transport.size, 77) * 3).to(dtype)
        mine = rows[transport.rank].clone()
        assert torch.equal(transport.gather(mine), rows)
        transport.broadcast(mine, transport.size - 1)
        assert torch.equal(mine, rows[-1])


@on_ranks(TWO, FOUR_OVER_MPI)
def test_messages_of_any_size_reuse_what_horovod_has_negotiated() -> None:
    """Horovod caches by name and shape. Odd ranks wait for their messages only in the end."""
    transport, peer, pending = hvd.HorovodTransport(timeout=TIMEOUT), hvd.rank() ^ 1, []
    received = [
        torch.empty(size, dtype=torch.uint8) for size in (100, 7, 128, 90, 65, 1, 99, 30, 8)
    ]
    with mock.patch("horovod.torch.alltoall_async", wraps=bare.alltoall_async) as alltoall:
        for target in received:
            data = torch.full_like(target, hvd.rank() + len(target))
            pending.append(transport.post([(peer, data)], [(peer, target)]))
            if hvd.rank() % 2 == 0:
                pending.pop().wait()
    for each in pending:
        each.wait()
    assert all((target == peer + len(target)).all() for target in received)
    assert len({(call.kwargs["name"], len(call.args[0])) for call in alltoall.mock_calls}) == 4


@on_ranks()
def test_models_in_half_precision_are_bitwise_identical_to_stacked_workers() -> None:
    for dtype in (torch.float16, torch.bfloat16):
        rows = random_rows(hvd.size(), 501, dtype=dtype)
        parameter = nn.Parameter(rows[hvd.rank()].clone())
        parameter.grad = torch.zeros_like(parameter)
        ours = wrap(torch.optim.SGD([parameter], lr=0.0), gossip_sgd("ring"), broadcast=False)
        expected, oracle = stacked(rows, gossip_sgd("ring"))
        for _ in range(3):
            ours.step()
            oracle.step()
        assert torch.equal(parameter, expected[hvd.rank()])


@on_ranks(FOUR, FOUR_OVER_MPI)
def test_a_process_set_is_a_world_of_its_own() -> None:
    own = [process_set(0, 2), process_set(1, 3)][hvd.rank() % 2]
    transport = hvd.HorovodTransport(own, timeout=TIMEOUT)
    values = torch.tensor([float(hvd.rank())])
    transport.broadcast(sent := values.clone(), source=1)
    exchange(transport, mixed := values.clone(), topology("ring").mixing(2, 0))
    assert transport.gather(values).flatten().tolist() == own.ranks
    assert (transport.rank, transport.size) == (hvd.rank() // 2, 2)
    assert (sent.item(), mixed.item()) == (own.ranks[1], sum(own.ranks) / 2)


@on_ranks(FOUR)
def test_a_wrong_set_or_number_is_refused() -> None:
    others = [process_set(1, 3), process_set(0, 2)][hvd.rank() % 2]
    with pytest.raises(ValueError, match=f"rank {hvd.rank()} is not in the process set given"):
        hvd.HorovodTransport(others)
    with pytest.raises(ValueError, match=r"hvd.init\(process_sets=\[process_set\]\)"):
        hvd.HorovodTransport(hvd.ProcessSet([0, 1, 2]))
    with pytest.raises(ValueError, match="timeout is 0; it must be"):
        hvd.HorovodTransport(timeout=0)


@on_ranks()
def test_the_timeout_is_horovods_where_the_job_has_raised_it() -> None:
    for name in "HOROVOD_GLOO_TIMEOUT_SECONDS", "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS":
        for seconds, expected in (30, 600), (7200, 7200):
            os.environ[name] = str(seconds)
            assert hvd.HorovodTransport().timeout == expected
        assert hvd.HorovodTransport(timeout=TIMEOUT).timeout == TIMEOUT
        del os.environ[name]


@on_ranks(FOUR)
def test_the_store_of_the_prefixs_watchdog_needs_no_gloo_group() -> None:
    """A rank that dropped such a group at once would cut off the ranks that still connect."""
    with mock.patch.object(process_groups, "detached", side_effect=AssertionError):
        store = _store_of_all_ranks("gloo beside Horovod")
    store.add("ranks", 1)
    hvd.barrier()
    assert store.add("ranks", 0) == 4
    hvd.barrier()  # rank 0 hosts the store
