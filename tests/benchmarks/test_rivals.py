"""The comparison with tuned rivals: its data, its simulated codecs, and its measures."""

from __future__ import annotations

import math
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch

from benchmarks.common import store, tasks
from benchmarks.common.launchers import ROOT
from benchmarks.real_size import (
    jobs,
    measures,
    races,
    report,
    rivals,
    rivals_report,
    rounding,
    text,
)
from benchmarks.real_size.jobs import TASKS, Job
from tests.benchmarks.test_network import as_root  # noqa: F401

RUNS = store.read(report.KEPT)


def test_no_character_is_a_target_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "characters", lambda held_out: torch.arange(5000))
    inputs, targets = map(torch.cat, zip(*text.batches(seed=0, steps=4), strict=True))
    assert torch.equal(inputs + 1, targets)
    assert len(targets.unique()) == 4 * 32 * 32
    with pytest.raises(ValueError, match="160 sequences are needed, and the text has 156"):
        text.batches(seed=0, steps=5)


def test_the_task_has_the_size_of_its_model() -> None:
    assert TASKS["gpt"].parameters == sum(each.numel() for each in text.model().parameters())


def gradients(steps: int) -> torch.Tensor:
    """Return gradients of 50 rows, whose 70 columns differ in size."""
    values = torch.randn(steps, 50, 70, generator=torch.Generator().manual_seed(0))
    return values * torch.logspace(0, -3, 70)


def test_a_dose_has_four_times_the_error_of_the_reference() -> None:
    given = gradients(3)
    plain = rounding.Plain(given[0])
    dosed = rounding.Dosed(given[0])
    for gradient in given.flatten(1):
        torch.testing.assert_close(dosed(gradient) - gradient, 4 * (plain(gradient) - gradient))


def test_two_bits_keep_the_sum_of_each_column_and_send_zeros_as_zeros() -> None:
    given = gradients(100)
    given[50:, :, ::3] = 0
    rounded = rounding.TwoBits(given[0])
    sent = torch.stack([rounded(each.flatten()) for each in given]).view_as(given)
    assert not sent[50:, :, ::3].any()
    assert ((sent - given).sum(0).norm(dim=0) < 0.15 * given.sum(0).norm(dim=0)).all()


def test_two_bits_have_four_levels_in_a_block() -> None:
    vector = torch.randn(8192, generator=torch.Generator().manual_seed(0))
    blocks = rounding.TwoBits(vector)(vector).view(-1, 64)
    assert max(len(block.unique()) for block in blocks) == 4


def test_an_interval_is_students_and_at_least_that_of_the_repeated_baseline() -> None:
    margin = 4.303 / math.sqrt(3)
    assert measures.gap([1, 2, 3], [0.1, -0.1]) == pytest.approx((2, margin), rel=1e-3)
    assert measures.gap([2, 2, 2], [0.1, -0.1]) == pytest.approx((2, 0.1 * margin), rel=1e-3)
    assert math.isnan(measures.gap([2], [0.1, -0.1]).margin)


def test_a_higher_loss_costs_as_many_steps_as_the_baseline_needs_for_it() -> None:
    found = {rivals.FP32: 2.0, rivals.LONGER: 1.9}
    runs = [asdict(each.job("gpt", 9)) | {"loss": loss} for each, loss in found.items()]
    factors = [measures.step_factor(runs, "gpt", each) for each in (0, 0.2, -0.1)]
    assert factors == pytest.approx([1, 2.25, 1 / 1.5])


def test_further_steps_are_added_and_periodic_rivals_evaluate_for_free() -> None:
    alone = {"seconds": 105, "training": [25] * 4, "evaluation": [0.5] * 4}
    times = {"seconds": 300, "training": [90, 60, 60, 60], "evaluation": [6] * 4}
    for contender, beside_training in (rivals.STREAMING, 30), (rivals.local_sgd(8, 1), 8):
        run = asdict(contender.job("gpt", 0)) | times
        assert measures.job_seconds(run, alone, steps=500) == beside_training + 270 + 20 * 0.5


def test_each_compared_task_tells_methods_apart_and_each_rival_was_tried() -> None:
    for task, tuned in rivals.TUNED.items():
        gap = measures.gap_of(RUNS, task, rivals.RANK_ONE)
        assert gap.mean > gap.margin > 0, "for up to four seeds, that is over three standard errors"
        assert {each.longer(1) for each in tuned} <= set(rivals.TRIALS[task])


def test_a_race_counts_only_whole_and_only_with_runs_that_took_turns() -> None:
    race = races.RACES[0]
    single = [asdict(race.job(each)) for each in race.contenders]
    in_turns = [run | {"race": race.title} for run in single]
    assert not race.runs_in(single + in_turns[1:])
    assert list(race.runs_in(single + in_turns).values()) == in_turns


def test_the_page_has_the_tables_of_the_stored_runs(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "results.md").read_text()
    for task in "gpt", "vit-once":
        assert f"\n\n{rivals_report.losses(RUNS, task)}\n\n" in page
    timed = list(rivals_report.timed(RUNS))
    assert [each.race for each in timed] == list(races.RACES)
    for each in timed:
        assert f"\n\n{rivals_report.times(RUNS, each)}\n\n" in page
    rivals_report.draw(tmp_path / "rivals.png", RUNS)
    assert (tmp_path / "rivals.png").exists()


@pytest.mark.usefixtures("as_root")
def test_real_jobs_follow_the_reference_and_powersgd_sends_bf16(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = replace(TASKS["gpt"], epochs=2, iterations=2, batch=4, val=4, test=8)
    monkeypatch.setitem(TASKS, "gpt", task)
    both = Job("gpt", "torchrun", jobs.CHECKED, seed=0), rivals.powersgd(4).job("gpt", seed=0)
    checked, rival = jobs.run_in_turns(both, tmp_path)
    assert (checked["different"], checked["compared"]) == (0, 2 * 4 * task.parameters)
    assert 4 < rival["sent"] / task.parameters < 4.5, "two steps send two bytes per parameter"
    assert rival["loss"] == pytest.approx(checked["loss"], abs=0.2)
    assert rival["loss"] < math.log(128) - 0.5
