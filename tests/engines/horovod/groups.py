"""Tests of the gloo groups beside Horovod: their numbers, their addresses and the fallback."""

import os
import socket
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any
from unittest import mock

import pytest
import torch

from consensus_opt import ConsensusOptimizer, controlled_streaming, local_sgd, streaming
from consensus_opt.backends.horovod import gloo as horovod_gloo
from tests.engines.horovod.rank import (
    FOUR,
    FOUR_OVER_MPI,
    TIMEOUT,
    TWO,
    bare,
    by_hand,
    hvd,
    on_ranks,
    process_set,
    usual,
    wrap,
)
from tests.support.problems import flat, mlp, random_rows, same, train

OWN = "gloo beside Horovod"


def backend_of(**options: Any) -> str:
    return wrap(usual()[1], **options).transport.levels()[-1].backend


@on_ranks(FOUR, FOUR_OVER_MPI)
def test_gloo_carries_the_rounds_unless_mpi_would_sum_otherwise_or_horovod_is_named() -> None:
    assert backend_of() == ("Horovod" if hvd.mpi_enabled() else OWN)
    assert backend_of(replica_size=2) == backend_of(transport="gloo") == OWN
    assert backend_of(transport="horovod") == "Horovod"


@on_ranks()
def test_a_transport_is_used_as_it_is_and_another_name_is_refused() -> None:
    given = hvd.HorovodTransport(timeout=TIMEOUT)
    assert wrap(usual()[1], transport=given).transport is given
    with pytest.raises(TypeError, match="replica_size is 2, and transport="):
        wrap(usual()[1], transport=given, replica_size=2)
    with pytest.raises(ValueError, match='transport is \'nccl\'; it must be "gloo", "horovod"'):
        wrap(usual()[1], transport="nccl")


@on_ranks(FOUR)
def test_gloo_sums_bitwise_as_horovod_does_on_three_and_four_ranks() -> None:
    for ranks in process_set(0, 1, 2), hvd.global_process_set:
        options = {"process_set": ranks}
        both = [wrap(usual()[1], transport=n, **options).transport for n in ("gloo", "horovod")]
        for size in (1, 7, 1003, 1_100_001) if ranks.included() else ():
            own = random_rows(1, size, seed=hvd.rank())[0]
            means = [own.clone() for _ in both]
            for transport, values in zip(both, means, strict=True):
                transport.mean(values)
            assert torch.equal(*means), size


def listening() -> set[tuple[str, int]]:
    found = import_module("psutil").Process().net_connections("tcp")
    return {tuple(each.laddr) for each in found if each.status == "LISTEN"}


@on_ranks(TWO, FOUR_OVER_MPI)
def test_on_one_node_stores_and_groups_listen_only_on_the_loopback_address() -> None:
    before = listening()
    with mock.patch.dict(os.environ):
        os.environ.pop("GLOO_SOCKET_IFNAME", None)
        transports = [wrap(usual()[1], transport=name).transport for name in ("gloo", "horovod")]
    new = listening() - before
    assert {address for address, _ in new} == {"127.0.0.1"}
    if hvd.rank() == 0:
        assert {each.port for each in transports} < {port for _, port in new}


@contextmanager
def without_route() -> Iterator[None]:
    with mock.patch.object(socket, "create_connection", side_effect=OSError("no route")):
        yield


@contextmanager
def without_gloo_on_rank_1() -> Iterator[None]:
    with (
        mock.patch.dict(os.environ, {"GLOO_SOCKET_IFNAME": "absent0"} if hvd.rank() == 1 else {}),
        mock.patch("consensus_opt.backends.horovod.gloo.CONNECT_SECONDS", 0.5),
    ):
        yield


@on_ranks()
def test_if_one_rank_cannot_connect_all_fall_back_and_rank_0_says_so_once() -> None:
    for obstacle, reason in (
        (without_route, "rank 1 cannot reach rank 0 at 127.0.0.1: no route"),
        (without_gloo_on_rank_1, "fails in gloo"),
    ):
        model, inner = usual()
        horovod_gloo._warn_of_fallback.cache_clear()
        with warnings.catch_warnings(record=True) as said, obstacle():
            warnings.simplefilter("always")
            optimizer = wrap(inner, local_sgd(2))
            plain = ConsensusOptimizer(usual()[1], local_sgd(2), timeout=TIMEOUT)
        assert type(optimizer.transport) is type(plain.transport) is hvd.HorovodTransport
        assert [reason in str(each.message) for each in said] == [True] * (hvd.rank() == 0)
        train(model, optimizer, range(6), hvd.rank())
        torch.testing.assert_close(flat(model), by_hand(usual), rtol=1e-5, atol=1e-6)


@on_ranks(FOUR)
def test_a_step_makes_no_call_of_horovod() -> None:
    for replica_size in 1, 2:
        model, inner = usual()
        optimizer = wrap(inner, controlled_streaming(share=0.25), replica_size=replica_size)
        handles = []
        for _ in range(2):
            handles.append(bare.allreduce_async(torch.ones(1), name="handle"))
            bare.synchronize(handles[-1])
            train(model, optimizer, range(3), hvd.rank())
            with optimizer.averaged():
                pass
        assert handles[1] == handles[0] + 1


@on_ranks(FOUR)
def test_ranks_in_hvd_join_answer_two_plain_optimizers_and_workers_of_two_ranks() -> None:
    for replica_size in 1, 2:
        models = mlp(), mlp(1)
        options = {"replica_size": replica_size, "timeout": TIMEOUT}
        inner = (torch.optim.SGD(model.parameters(), lr=0.1) for model in models)
        optimizers = [ConsensusOptimizer(each, streaming(), **options) for each in inner]
        for step in range(2 if hvd.rank() < 2 else 5):
            for model, optimizer in zip(models, optimizers, strict=True):
                train(model, optimizer, [step], hvd.rank())
        assert bare.join() >= 2
        for model, optimizer in zip(models, optimizers, strict=True):
            assert optimizer.clock == 5
            optimizer.synchronize()
            assert all(same(flat(model), each) for each in hvd.allgather_object(flat(model)))
