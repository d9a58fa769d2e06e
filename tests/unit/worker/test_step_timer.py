"""What the timer makes of given times."""

from collections.abc import Callable
from types import SimpleNamespace

import pytest
import torch

from consensus_opt.worker import step_timer
from consensus_opt.worker.step_timer import Computation, Lap, StepTimer, Stopwatch

CPU = torch.device("cpu")


def test_the_wait_of_one_optimizer_is_no_computation_of_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(step_timer, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    first, second, stopwatch = StepTimer(), StepTimer(), Stopwatch()
    first.start(0, CPU)
    stopwatch.start(0, CPU)
    with second.waiting(CPU):
        clock.now += 3
    clock.now += 4
    first.stop(2)
    stopwatch.stop(2)
    assert first.seconds == 2
    assert stopwatch.take() == [Lap(clock=2, steps=2, seconds=7, waited=3)]


def follow(computes: Callable[[int], float], overlaps: bool) -> tuple[list[float], list[int]]:
    """Send for four fifths of the last estimate; return the estimates, and the exposed rounds."""
    computation = Computation()
    estimates, exposed = [0.0], []
    for number in range(400):
        message = 0.8 * estimates[-1]
        if computation.exposes(number):
            exposed.append(number)
            lap = Lap(number, 1, computes(number) + message, message, is_exposed=True)
        else:
            lap = Lap(number, 1, computes(number) + (0 if overlaps else message))
        estimates.append(computation.add(lap))
    return estimates[1:], exposed


def test_steady_steps_that_overlap_are_rarely_exposed() -> None:
    estimates, exposed = follow(lambda number: 30 if number % 50 == 0 else 1, overlaps=True)
    assert exposed == [0, 1, 2, 128, 256, 384]
    assert estimates[1:] == pytest.approx([1] * 399)


@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize(("later", "within"), [(3, 40), (0.7, 40), (0.2, 160)])
def test_the_estimate_follows_a_step_that_changes(
    overlaps: bool, later: float, within: int
) -> None:
    estimates, _ = follow(lambda number: 1 if number < 100 else later, overlaps)
    assert estimates[:100] == pytest.approx([1] * 100)
    assert estimates[100 + within :] == pytest.approx([later] * (300 - within))
