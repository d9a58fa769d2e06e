"""``auto()`` on real ranks. Where a decision is asserted, its measurements are given."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count, pairwise, product
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, auto, checkpoint
from consensus_opt.autotune import climb, survey
from consensus_opt.autotune.ladder import Link
from consensus_opt.integrations import fsdp
from consensus_opt.rounds.step_timer import Lap, Stopwatch
from tests.prefix.auto_applications import loss_of, network
from tests.support.harness import run_ranks
from tests.support.problems import flat

PARAMS = sum(each.numel() for each in network().parameters())


def train(model: Any, optimizers: list[Any], rank: int, steps: int, **data: Any) -> list[str]:
    """Return the name of the method after each step."""
    names = []
    for _ in range(steps):
        model.zero_grad()
        loss_of(model, rank, optimizers[0].clock, **data).backward()
        for optimizer in optimizers:
            optimizer.step()
        names.append(" and ".join(each.method.name for each in optimizers))
    return names


def changes(names: list[str]) -> list[tuple[int, str]]:
    pairs = enumerate(pairwise(names), 2)
    return [(step, now) for step, (before, now) in pairs if now != before]


def _bandwidth_with_hiccup(context: Any, late_transfer: int, delay: float) -> float:
    """The link carries 300 MB/s, and its round trip takes 0.4 ms."""
    numbers = count()

    def transfer(_context: Any, _across: Any, size: int, _device: Any) -> float:
        return 0.0004 + size / 3e8 + delay * (next(numbers) == late_transfer)

    with patch.object(survey, "_transfer", transfer):
        return survey.probe(context, torch.device("cpu"))[0].bandwidth


def _hiccups(rank: int) -> None:
    model = DDP(network())
    optimizer = ConsensusOptimizer(torch.optim.AdamW(model.parameters()), auto(), model=model)
    for late_transfer, delay in product(range(12), (0.011, 0.03, 0.05, 1.0)):
        bandwidth = _bandwidth_with_hiccup(optimizer._keeper.context, late_transfer, delay)
        assert bandwidth == pytest.approx(3e8, rel=0.01), (late_transfer, delay)


def test_one_late_transfer_does_not_pass_for_a_slow_link() -> None:
    run_ranks(2, _hiccups)


def _throttled(rank: int) -> tuple[list[tuple[int, str]], list[str], list[str]]:
    """Steps compute for a second. Only rank 1's clock notices that the link is throttled."""
    records: list[Any] = []
    model = DDP(network())
    optimizer = ConsensusOptimizer(
        torch.optim.AdamW(model.parameters()), auto(), model=model, telemetry=records.append
    )
    logging.getLogger("consensus_opt").addHandler(log := BufferingHandler(100))
    take = Stopwatch.take

    def link() -> float:
        return 0.2 if optimizer.clock < 40 else 15 if optimizer.clock < 80 else 50

    def given(stopwatch: Stopwatch) -> list[Lap]:
        method = optimizer.method
        bits = method.gradient_bits or (0.5 if method.follows_link else 1)
        messages = bits / 32 * link()
        waited = max(0.0, messages - 1) * rank
        times = {False: (1 + waited, waited), True: (1 + messages, messages)}
        laps = take(stopwatch)
        return [Lap(each.clock, 1, *times[each.is_exposed], each.is_exposed) for each in laps]

    with (
        patch.object(survey, "probe", lambda *_: (Link(4 * PARAMS / link()), 0.1)),
        patch.object(Stopwatch, "take", given),
    ):
        train(model, [optimizer], rank, 39)
        assert optimizer.method.gradient_bits == 32
        found = changes(train(model, [optimizer], rank, 40))
        assert not optimizer.method.follows_link
        train(model, [optimizer], rank, 26)
        assert optimizer.method.follows_link
    decisions = [each.decision for each in records if each.decision]
    return found, [each.getMessage() for each in log.buffer], decisions


def test_all_ranks_follow_a_link_that_one_finds_throttled_under_either_family() -> None:
    (first, (_, *lines), decisions), (second, *_) = run_ranks(2, _throttled)
    assert first == second == [(2, "controlled_streaming")]
    assert len(lines) == 3 < len(decisions), "the log has a choice for each link, and no trial"
    assert all("It chooses" in line for line in lines)


@contextmanager
def _slow_link() -> Iterator[None]:
    def given(stopwatch: Stopwatch) -> list[Lap]:
        return [each._replace(seconds=2.0, waited=1.0) for each in take(stopwatch)]

    take = Stopwatch.take
    with (
        patch.object(survey, "probe", lambda *_: (Link(4 * PARAMS / 15), 0.1)),
        patch.object(Stopwatch, "take", given),
        patch.object(climb, "_is_far", lambda *_: False),  # it reads the host's clock
    ):
        yield


def _behind_a_slow_link(rank: int) -> tuple[list[float], list[float], torch.Tensor]:
    """Return the bits of each step in a job that has to stay identical, and in one that joins."""

    def start() -> tuple[Any, Any, list[Any]]:
        model = DDP(network())
        inner = torch.optim.AdamW(model.parameters())
        records: list[Any] = []
        optimizer = ConsensusOptimizer(inner, auto(), model=model, telemetry=records.append)
        return model, optimizer, records

    with _slow_link():
        model, optimizer, sorted_data = start()
        train(model, [optimizer], rank, 12, classes_of=rank)
        joining, optimizer, joined = start()
        with joining.join():
            train(joining, [optimizer], rank, 11 + rank)
    return [each.bits for each in sorted_data], [each.bits for each in joined[:11]], flat(model)


def test_behind_a_slow_link_only_the_start_sends_2_bits() -> None:
    (bits, in_join, weights), (_, _, others) = run_ranks(2, _behind_a_slow_link)
    assert bits == [2.25] * 9 + [4.25] * 3
    assert in_join == bits[:11]
    assert torch.equal(weights, others)


def _sharded_behind_a_slow_link(rank: int) -> list[float]:
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
    model = fully_shard(network(), mesh=mesh["shard"])
    records: list[Any] = []
    with _slow_link():
        inner = torch.optim.AdamW(model.parameters())
        optimizer = fsdp.consensus(model, inner, auto(), mesh, telemetry=records.append)
        train(model, [optimizer], rank, 12, classes_of=rank // 2)
    return [each.bits for each in records]


def test_the_2_bits_of_the_start_last_no_longer_for_a_sharded_model() -> None:
    assert run_ranks(4, _sharded_behind_a_slow_link) == [[2.25] * 9 + [4.25] * 3] * 4


def _measures(rank: int) -> str:
    model = DDP(network())
    optimizer = ConsensusOptimizer(torch.optim.AdamW(model.parameters()), auto(), model=model)
    train(model, [optimizer], rank, 12)
    twin = DDP(network())
    resumed = ConsensusOptimizer(torch.optim.AdamW(twin.parameters()), auto(), model=twin)
    resumed.load_state_dict(optimizer.state_dict())
    train(twin, [resumed], rank, 2)
    assert resumed.method == optimizer.method
    return repr(optimizer.method.auto.decision)


def test_all_ranks_measure_one_link_and_resume_on_their_rung() -> None:
    found = run_ranks(3, _measures)
    assert len(set(found)) == 1
    assert found[0].startswith("Decision(")


def _sorted_halfway(rank: int, layout: str) -> list[tuple[int, str]]:
    """Ranks 0 and 1 are one worker, and ranks 2 and 3 the other."""
    model: Any = network()
    method = auto(link=15)
    if layout == "FSDP2":
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
        fully_shard(model, mesh=mesh["shard"])
        optimizer = fsdp.consensus(model, torch.optim.AdamW(model.parameters()), method, mesh)
    else:
        model = DDP(model)
        inner = torch.optim.AdamW(model.parameters())
        optimizer = ConsensusOptimizer(inner, method, model=model, replica_size=2)
    names = train(model, [optimizer], rank, 20)
    # The manual says that up to fifteen steps show it.
    return changes(names + train(model, [optimizer], rank, 15, classes_of=rank // 2))


@pytest.mark.parametrize("layout", ["nodes", "FSDP2"])
def test_workers_of_several_ranks_notice_data_that_become_sorted(layout: str) -> None:
    found = run_ranks(4, _sorted_halfway, layout)
    assert found[1:] == found[:1] * 3
    (streams_at, first), (_, second) = found[0]
    assert (streams_at, first, second) == (9, "controlled_streaming", "quantized_gradients")


def _two_optimizers(rank: int) -> tuple[list[tuple[int, str]], torch.Tensor]:
    model = DDP(network())
    layers = [each for each in model.module if isinstance(each, nn.Linear)]
    inner = torch.optim.AdamW(layers[0].parameters()), torch.optim.SGD(layers[1].parameters(), 0.01)
    optimizers = [ConsensusOptimizer(each, auto(link=15), model=model) for each in inner]
    return changes(train(model, optimizers, rank, 14)), flat(model)


def test_two_optimizers_in_one_ddp_change_together() -> None:
    (first, weights), (second, others) = run_ranks(2, _two_optimizers)
    assert first == second
    assert first[-1][1] == "controlled_streaming and controlled_streaming"
    assert not torch.equal(weights, others)


def _joins(rank: int) -> str:
    model = DDP(network())
    inner = torch.optim.AdamW(model.parameters())
    optimizer = ConsensusOptimizer(inner, auto(link=15), model=model)
    with model.join():
        train(model, [optimizer], rank, 8 + 6 * rank)
    return optimizer.method.name


def test_in_ddps_join_no_rank_waits_for_a_survey() -> None:
    assert run_ranks(2, _joins) == ["quantized_gradients"] * 2


@patch.object(survey, "probe", None)  # a job that is given its link has no use for it
def _resumes(rank: int, folder: Path) -> bool:
    def start() -> tuple[Any, Any]:
        model = DDP(network())
        inner = torch.optim.AdamW(model.parameters())
        return model, ConsensusOptimizer(inner, auto(link=15), model=model)

    model, optimizer = start()
    train(model, [optimizer], rank, 15)
    checkpoint.save(folder, model, optimizer)
    train(model, [optimizer], rank, 12)
    resumed, new = start()
    checkpoint.load(folder, resumed, new)
    assert set(train(resumed, [new], rank, 12)) == {"controlled_streaming"}
    return torch.equal(flat(resumed), flat(model))


def test_with_a_given_link_a_resumed_job_is_bitwise_identical(tmp_path: Path) -> None:
    assert run_ranks(2, _resumes, tmp_path) == [True, True]


def _replayed(rank: int) -> tuple[str, torch.Tensor]:
    """As under a CUDA graph, later steps get their gradients without any hook."""
    model = DDP(network())
    inner = torch.optim.AdamW(model.parameters())
    optimizer = ConsensusOptimizer(inner, auto(link=15), model=model)
    assert train(model, [optimizer], rank, 11)[-1] == "controlled_streaming"
    for step in range(11, 50):
        loss = loss_of(model.module, rank, step, classes_of=rank if step >= 20 else None)
        gradients = torch.autograd.grad(loss, list(model.parameters()))
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad.copy_(gradient)
        sent = optimizer.bytes_sent
        optimizer.step()
    assert optimizer.bytes_sent - sent < PARAMS, "the last step has sent 4 bits, and no model"
    return optimizer.method.name, flat(model)


def test_replayed_backward_passes_obey_a_change_to_identical_workers() -> None:
    (name, weights), (_, others) = run_ranks(2, _replayed)
    assert name == "quantized_gradients"
    assert torch.equal(weights, others)
