"""Targets of the consensus distance, and what the record of a round says of them."""

import json
import math
from pathlib import Path

import pytest

from consensus_opt import GradientNorm, JsonLines, consensus_control
from consensus_opt.methods.consensus_distance import Distance
from tests.support.control_runs import ALWAYS, WIDTH, N, run
from tests.support.problems import random_rows, stacked
from tests.support.reference_target import OfReference, Recorder


def test_the_gradient_target_is_rho_times_the_corrected_moving_average() -> None:
    target, memory = GradientNorm(rho=0.25, decay=0.9), dict[str, float]()
    squares = [4.0, 1.0, 9.0, 2.0]
    weights = [0.9**age * 0.1 for age in range(4)]
    for k, square in enumerate(squares):
        measured = Distance(1.0, 0.0, (square, 1.0))
        terms = zip(weights, reversed(squares[: k + 1]), strict=False)
        expected = sum(w * s for w, s in terms) / sum(weights[: k + 1])
        limit = target.at(k + 1, None, measured, memory)
        assert limit == pytest.approx(0.25 * math.sqrt(expected))


def test_a_round_after_several_steps_weighs_as_much_as_they_do() -> None:
    target = GradientNorm(rho=1.0, decay=0.9)
    once, one_by_one = dict[str, float](), dict[str, float]()
    target.at(3, None, Distance(1.0, 0.0, (12.0, 3.0)), once)
    for step in range(3):
        target.at(step, None, Distance(1.0, 0.0, (4.0, 1.0)), one_by_one)
    assert once == pytest.approx(one_by_one)


def test_without_any_gradient_the_gradient_target_sets_no_limit() -> None:
    target, memory = GradientNorm(), dict[str, float]()
    assert target.at(1, None, Distance(1.0, 0.0, (0.0, 0.0)), memory) == math.inf


def test_the_gradient_target_of_a_round_is_in_its_record() -> None:
    rows = random_rows(1, WIDTH).repeat(N, 1)
    parameter, optimizer = stacked(
        rows,
        consensus_control("ring", GradientNorm(0.1, decay=0.0), during=ALWAYS),
        0.1,
        telemetry=(records := []).append,
    )
    for step in range(5):
        parameter.grad = random_rows(N, WIDTH, seed=step)
        phi = float(parameter.grad.double().square().sum(1).mean().sqrt())
        optimizer.step()
        assert records[-1].target == pytest.approx(0.1 * phi)


def test_a_reference_is_recorded_by_phase_and_limits_the_next_run(tmp_path: Path) -> None:
    file, steps = tmp_path / "reference.json", 16
    recorder = Recorder(file, steps)
    sinks = [recorder, (records := []).append]
    watch = consensus_control("ring", math.inf, during=ALWAYS)
    parameter, optimizer = stacked(random_rows(N, WIDTH), watch, telemetry=sinks, total_steps=steps)
    for step in range(steps):
        parameter.grad = random_rows(N, WIDTH, seed=step)
        optimizer.param_groups[0]["lr"] = 0.1 / (1 + step)
        optimizer.step()
    largest = [
        max(r.distance for r in records if start < r.step / steps <= end)
        for start, end in ((0.0, 0.5), (0.5, 0.75), (0.75, 1.0))
    ]
    target = OfReference.load(0.25, file)
    assert [phase[2] for phase in target.phases] == largest
    assert [phase[:2] for phase in target.phases] == [(0.0, 0.5), (0.5, 0.75), (0.75, 1.0)]
    _, controlled = run(consensus_control("ring", target, during=ALWAYS), steps, total_steps=steps)
    expected = [0.25 * largest[0]] * 8 + [0.25 * largest[1]] * 4 + [0.25 * largest[2]] * 4
    assert [r.target for r in controlled] == expected


def test_a_phase_that_was_not_recorded_has_no_limit(tmp_path: Path) -> None:
    file = tmp_path / "reference.json"
    watch_half = consensus_control("ring", math.inf)
    run(watch_half, 8, total_steps=8)
    recorder = Recorder(file, 8)
    for record in run(watch_half, 8, total_steps=8)[1]:
        recorder(record)
    target = OfReference.load(0.5, file)
    anything = Distance(1.0, 0.0)
    assert target.at(4, 8, anything, {}) < math.inf
    assert [target.at(step, 8, anything, {}) for step in (5, 8)] == [math.inf, math.inf]


def test_records_say_what_was_measured_how_and_what_was_aimed_at(tmp_path: Path) -> None:
    file = tmp_path / "rounds.jsonl"
    _, optimizer = stacked(
        random_rows(N, WIDTH),
        consensus_control("ring", 0.5, during=(0.0, 0.5)),
        telemetry=JsonLines(file),
        total_steps=2,
    )
    for _ in range(2):
        optimizer.step()
    first, second = (json.loads(line) for line in file.read_text().splitlines())
    assert (first["target"], first["distance_source"]) == (0.5, "sketch")
    assert 0 < first["distance"] <= 0.5
    assert (second["target"], second["distance_source"], second["distance"]) == (None,) * 3
