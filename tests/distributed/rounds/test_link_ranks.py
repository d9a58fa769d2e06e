"""Real ranks follow ``max_bytes="link"``. Their bytes are real, and their seconds are given."""

import copy
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from consensus_opt import ConsensusOptimizer, RoundRecord, controlled_streaming
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.methods.link import RoundTimes
from consensus_opt.rounds.link_timer import TimedRound
from consensus_opt.transports import HierarchicalTransport
from consensus_opt.worker.step_timer import StepTimer
from tests.support.harness import run_ranks

STEP, ROUND_TRIP, FAST, SLOW = 0.1, 0.005, 1e5, 1e4
SHAPES = (384, 256), (256,)


@contextmanager
def given_link(rank: int, ranks_per_worker: int) -> Iterator[Any]:
    """Rank 0 computes faster, and so waits for the others' headers. Set the result's bandwidth."""
    link = SimpleNamespace(bandwidth=FAST)
    early = STEP / 2 if rank == 0 else 0.0
    real = TimedRound.result

    def result(timed: TimedRound) -> RoundTimes:
        times = real(timed)
        assert times.header_seconds > 0 or not times.trips
        transfer = times.payload_bytes * ranks_per_worker / link.bandwidth
        payload = (times.trips - 1) * ROUND_TRIP + transfer
        return times._replace(header_seconds=ROUND_TRIP + early, payload_seconds=payload)

    with (
        mock.patch.object(TimedRound, "result", result),
        mock.patch.object(StepTimer, "seconds", STEP - early),
    ):
        yield link


class Training:
    def __init__(self, transport: Any, **options: Any) -> None:
        self.model = nn.ParameterList(map(torch.zeros, SHAPES))
        self.records: list[RoundRecord] = []
        self.optimizer = ConsensusOptimizer(
            torch.optim.Adam(self.model.parameters(), lr=0.01),
            controlled_streaming(max_bytes="link", **options),
            transport=transport,
            telemetry=self.records.append,
        )
        self._generator = torch.Generator().manual_seed(transport.rank)

    def train(self, steps: int) -> list[RoundRecord]:
        """Return the records of these steps."""
        first = len(self.records)
        for _ in range(steps):
            for parameter in self.model:
                parameter.grad = torch.randn(parameter.shape, generator=self._generator)
            self.optimizer.step()
        return self.records[first:]


def connect(ranks_per_worker: int) -> Any:
    if ranks_per_worker == 1:
        return TorchTransport()
    lists = [[0, 1], [2, 3]], [[0, 2], [1, 3]]
    levels = (TorchTransport(dist.new_subgroups_by_enumeration(each)[0]) for each in lists)
    return HierarchicalTransport(*levels)


def follow(rank: int, ranks_per_worker: int, options: dict[str, Any]) -> dict[str, Any]:
    transport = connect(ranks_per_worker)
    with given_link(rank, ranks_per_worker) as link, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        training = Training(transport, **options)
        found = {"fast": training.train(15)}
        link.bandwidth = SLOW
        found["slow"] = training.train(40)
        saved = copy.deepcopy([training.model.state_dict(), training.optimizer.state_dict()])
        training.optimizer.mean_of(0)
        training = Training(transport, **options)
        training.model.load_state_dict(saved[0])
        training.optimizer.load_state_dict(saved[1])
        found["resumed"] = training.train(5)
        link.bandwidth = FAST
        found["freed"] = training.train(10)
        with training.optimizer.join():
            found["joined"] = training.train(10)
    return found | {"log": [text for each in caught if "budget" in (text := str(each.message))]}


@pytest.mark.parametrize(
    ("ranks", "ranks_per_worker", "trips", "options"),
    [(2, 1, 1, {}), (3, 1, 2, {}), (4, 2, 1, {}), (2, 1, 1, {"compress": "low_rank"})],
)
def test_ranks_decide_alike_and_follow_the_link_across_a_resume(
    ranks: int, ranks_per_worker: int, trips: int, options: dict[str, Any]
) -> None:
    first, *others = run_ranks(ranks, follow, ranks_per_worker, options)
    hidden = 0.8 * STEP - trips * ROUND_TRIP
    (line,) = first.pop("log")
    assert f"within the link's budget of {SLOW * hidden:.0f} bytes" in line
    for other in others:
        assert not other["log"]
        for name, records in first.items():
            assert [(r.share, r.budget) for r in records] == [
                (r.share, r.budget) for r in other[name]
            ]
    settled = {
        "fast": (first["fast"][10:], FAST * hidden),
        "slow": (first["slow"][5:], SLOW * hidden),
        "resumed": (first["resumed"][3:], SLOW * hidden),
        "freed": (first["freed"][5:], FAST * hidden),
        "joined": (first["joined"][5:], FAST * 0.1 * STEP),
    }
    for name, (records, budget) in settled.items():
        for record in records:
            assert record.budget == pytest.approx(budget, rel=0.01), name
            assert 0.5 * budget < record.bytes_sent * ranks_per_worker <= budget, name
            assert not record.is_awaited
    # The round that a resume sends again waits for its header, which lowers the next budget.
    assert all(0.8 <= each.budget / (SLOW * hidden) < 1.01 for each in first["resumed"])
    assert first["slow"][-1].limit == "max_bytes='link'"


def with_long_rounds(rank: int) -> list[RoundRecord]:
    transport = connect(ranks_per_worker=1)
    with given_link(rank, ranks_per_worker=1) as link:
        link.bandwidth = SLOW
        training = Training(transport, compress="low_rank", round_trip=4)
        return training.train(80)[-5:]


def test_a_round_of_several_steps_gets_the_budget_of_all_of_them() -> None:
    of_round = SLOW * (4 * 0.8 * STEP - ROUND_TRIP)
    for record in run_ranks(2, with_long_rounds)[0]:
        assert record.budget == pytest.approx(of_round / 4, rel=0.01)
        assert 0.6 * of_round < record.bytes_sent <= of_round
