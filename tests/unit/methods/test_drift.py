"""The drift, which is the unit of DPPF's radius, against gaps that are kept by hand."""

import json
from collections.abc import Sequence
from itertools import accumulate

import pytest
import torch
from torch import Tensor

from consensus_opt import Method, RoundRecord
from consensus_opt.methods.averaging import AllReduce, Average, Gossip
from consensus_opt.methods.control import Fixed
from consensus_opt.methods.force import Force
from consensus_opt.methods.schedules import Constant
from consensus_opt.methods.timing import Every
from consensus_opt.topology import topology
from tests.support.problems import random_rows, stacked

N, RADIUS = 4, 3.0
EXACT = 33
"""Values a worker, of which a sketch of 64 loses nothing."""

AVERAGES: dict[str, Average] = {
    "all_reduce": AllReduce(),
    "ring": Gossip(topology("ring")),
    "accelerated": Gossip(topology("ring"), accelerated=True),
}


def method(average: Average = AVERAGES["all_reduce"], pull: float = 0.3) -> Method:
    force = Force(Constant(pull), radius=Constant(RADIUS))
    return Method(Every(2), average, force, Fixed(1 if average == AllReduce() else 3))


def gaps(rows: Tensor) -> Tensor:
    return rows - rows.mean(0)


class Workers:
    """Stacked workers with random gradients, and the drift of each round by hand."""

    def __init__(self, what: Method, width: int = EXACT, size: float = 1000.0) -> None:
        self.records: list[RoundRecord] = []
        rows = size * random_rows(1, width, dtype=torch.float64).expand(N, width)
        self.x, self.optimizer = stacked(rows, what, lr=0.1, telemetry=self.records.append)
        self.after = gaps(self.x.detach())
        self.drifts: list[float] = []

    def run(self, steps: Sequence[int], size: float = 1.0) -> None:
        for step in steps:
            gradient = size * random_rows(N, self.x.shape[1], step, torch.float64)
            before, self.x.grad = self.x.detach() - 0.1 * gradient, gradient
            self.optimizer.step()
            if self.optimizer.clock % 2 == 0:
                self.drifts.append(float((gaps(before) - self.after).norm(dim=1).mean()))
                self.after = gaps(self.x.detach())

    def measured(self) -> list[float]:
        """The drift by which each round has pushed: lambda = alpha * radius * s."""
        return [record.push / (record.pull * RADIUS) for record in self.records]


def largest(drifts: list[float]) -> list[float]:
    """The largest mean of a hundred rounds up to each; those to come count as 0."""
    means = [sum(drifts[max(0, end - 100) : end]) / 100 for end in range(1, len(drifts) + 1)]
    return list(accumulate(means, max))


@pytest.mark.slow
@pytest.mark.parametrize("name", AVERAGES)
def test_the_drift_is_how_far_steps_between_rounds_change_the_gaps(name: str) -> None:
    workers = Workers(method(AVERAGES[name]))
    workers.run(range(120), size=3.0)
    workers.run(range(120, 260))
    assert workers.measured()[:2] == [0, 0]  # the first has none before it to compare with
    assert workers.measured()[2:] == pytest.approx(largest(workers.drifts[1:-1]))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["all_reduce", "ring"])
def test_a_sketch_tells_the_drift_of_many_values_within_its_error(name: str) -> None:
    workers = Workers(method(AVERAGES[name]), width=20_000)
    workers.run(range(60))
    # One norm of 64 values is off by 9 %; the mean over 4 workers and 10 rounds by far less.
    assert workers.measured()[11:] == pytest.approx(largest(workers.drifts[1:])[9:-1], rel=0.05)


@pytest.mark.parametrize("name", AVERAGES)
def test_a_resumed_run_goes_on_with_the_same_drift(name: str) -> None:
    whole, first, second = (Workers(method(AVERAGES[name])) for _ in range(3))
    whole.run(range(45))
    first.run(range(25))  # between two rounds
    second.optimizer.load_state_dict(json.loads(json.dumps(first.optimizer.state_dict())))
    with torch.no_grad():
        second.x.copy_(first.x)
    second.run(range(25, 45))
    assert first.measured() + second.measured() == whole.measured()


def test_workers_settle_at_the_radius_in_units_of_the_drift() -> None:
    # Steps in random directions add to the radius: 2 alpha r (r - R s) = s^2 where it has settled.
    workers = Workers(method(pull=0.1), width=1000)
    workers.run(range(400))
    alpha, drift = 0.1, workers.measured()[-1]
    expected = (RADIUS + (RADIUS**2 + 2 / alpha) ** 0.5) / 2
    assert workers.records[-1].radius == pytest.approx(expected * drift, rel=0.05)


def test_workers_that_were_synchronized_have_not_drifted() -> None:
    workers = Workers(method())
    for start in range(0, 60, 6):
        workers.run(range(start, start + 6))
        workers.optimizer.synchronize()
        workers.after = gaps(workers.x.detach())
    seen = [drift for number, drift in enumerate(workers.drifts) if number % 3]
    assert workers.measured()[-1] == pytest.approx(largest(seen)[-2])


def test_a_drift_that_is_large_for_the_parameters_does_not_widen_the_radius() -> None:
    workers = Workers(method(), size=1.0)
    workers.run(range(200), size=10.0)
    assert workers.measured()[-1] < workers.drifts[-1] / 5
    norm = float(workers.x.mean(0).norm())
    assert workers.measured()[-1] == pytest.approx(0.02 * norm, rel=0.1)
