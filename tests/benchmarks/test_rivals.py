"""The comparison with tuned rivals: its data, its simulated codecs, and its measures."""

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
    simulated,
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


def test_the_noise_of_two_methods_gives_the_interval_of_a_paired_t_test() -> None:
    found = {"baseline": (5, 9, 7), "other": (6, 11, 10)}
    losses = [(name, *each) for name, own in found.items() for each in enumerate(own)]
    noise = measures.noise([*losses, ("with one seed", 0, 100)])
    assert noise == pytest.approx((math.sqrt(0.5), 2))
    error = 1 / math.sqrt(3)
    assert measures.gap([1, 2, 3], noise) == pytest.approx((2, error, 4.303 * error), rel=1e-3)


def test_an_interval_has_the_larger_of_the_tasks_noise_and_the_methods_scatter() -> None:
    noise = measures.Noise(math.sqrt(0.5), degrees=2)
    assert measures.gap([2], noise).error == pytest.approx(1)
    assert measures.gap([2, 2, 2, 2], noise).error == pytest.approx(0.5)
    assert measures.gap([-3, 3], noise).error == pytest.approx(3)
    assert math.isnan(measures.gap([2], measures.noise([("baseline", 0, 5)])).margin)


def test_a_higher_loss_costs_as_many_steps_as_the_baseline_needs_for_it() -> None:
    found = {rivals.FP32: 2.0, rivals.FP32.longer(1.5): 1.9}
    runs = [asdict(each.job("gpt", 9)) | {"loss": loss} for each, loss in found.items()]
    factors = [measures.step_factor(runs, "gpt", each) for each in (0, 0.2, -0.1)]
    assert factors == pytest.approx([1, 2.25, 1 / 1.5])


def test_further_steps_are_added_and_periodic_rivals_pay_only_for_their_steps() -> None:
    alone = asdict(races.ALONE.job("gpt", 0)) | {"seconds": 105, "training": [25] * 4}
    times = {"seconds": 300, "training": [90, 60, 60, 60]}
    for contender, beside_steps in (rivals.STREAMING, 60), (rivals.local_sgd(8, 1), 5):
        run = asdict(contender.job("gpt", 0)) | times
        assert measures.job_seconds(run, alone, steps=500) == beside_steps + 500 * 0.5


def test_each_compared_task_tells_methods_apart_and_each_rival_was_tried() -> None:
    for task, tuned in rivals.TUNED.items():
        gap = measures.gap_of(RUNS, task, rivals.RANK_ONE)
        assert gap.mean > max(gap.margin, 3 * gap.error) > 0
        tried = rivals.TRIALS[task]
        tried = [each for each in tried if measures.trial_difference(RUNS, task, each) is not None]
        assert {each.longer(1) for each in tuned} <= {each.longer(1) for each in tried}


def test_a_race_counts_only_whole_and_only_with_runs_that_took_turns() -> None:
    race = races.RACES[0]
    single = [asdict(race.job(each)) | {"processor": "any"} for each in race.heats[0]]
    in_turns = [run | {"race": race.title} for run in single]
    assert not race.runs_in(single + in_turns[1:])
    assert list(race.runs_in(single + in_turns).values()) == in_turns


def test_the_page_has_the_times_of_all_races() -> None:
    assert [each.race for each in measures.timed(RUNS)] == list(races.RACES)
    assert f"\n\n{rivals_report.overview(RUNS)}\n\n" in (ROOT / "docs" / "results.md").read_text()


@pytest.mark.usefixtures("as_root")
def test_real_jobs_follow_the_reference_and_the_simulation_and_powersgd_sends_bf16(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = replace(TASKS["gpt"], epochs=2, iterations=2, val=4, test=16)
    monkeypatch.setitem(TASKS, "gpt", task)
    both = Job("gpt", "torchrun", jobs.CHECKED, seed=0), rivals.powersgd(4).job("gpt", seed=0)
    checked, rival = jobs.run_in_turns(both, tmp_path)
    assert (checked["different"], checked["compared"]) == (0, 2 * 4 * task.parameters)
    assert 4 < rival["sent"] / task.parameters < 4.5, "two steps send two bytes per parameter"
    assert rival["loss"] == pytest.approx(checked["loss"], abs=0.2)
    assert rival["loss"] < math.log(128) - 0.5
    settings = {"method": "quantized_gradients"}
    stacked = simulated.train(settings, nodes=2, steps=4, seed=0, held_out=task.test)
    assert stacked["loss"] == pytest.approx(checked["loss"], abs=1e-3)
    assert stacked["test"] == pytest.approx(checked["test"], abs=0.5)
