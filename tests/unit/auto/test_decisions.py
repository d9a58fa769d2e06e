"""When a job looks at its method again, and that it never changes to and fro."""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle, islice
from typing import Any

import pytest

from consensus_opt._auto import decisions, rule, wording
from consensus_opt._auto.decisions import Findings
from consensus_opt._auto.pace import Pace
from consensus_opt.methods._auto import Auto
from tests.unit.auto.test_rule import FOUR_BITS, PARAMS, cluster

DEFAULT, NEVER_BLOCKING = "controlled_streaming()", "controlled_streaming(max_exchanges=0)"


class Job:
    """Decisions in a row."""

    def __init__(self, **settings: Any) -> None:
        self.auto = Auto(**settings)
        self.clock = 0

    def survey(self, link: float, risk: str = "", **signs: Any) -> str:
        """Return the new method's name, or "" if the job keeps the present one."""
        self.clock += 100
        workload = rule.Workload(PARAMS, 1.0, "Adam", risk)
        self.findings = Findings(self.clock, cluster(link), workload, **signs)
        self.outcome = decisions.after_survey(self.auto, self.findings)
        self.auto = replace(self.auto, decision=self.outcome.decision)
        return self.outcome.decision.name if self.outcome.is_new else ""


def test_a_job_follows_a_link_that_is_throttled_and_freed() -> None:
    job = Job()
    assert job.survey(1.5) == FOUR_BITS
    assert job.survey(15) == NEVER_BLOCKING
    assert job.survey(1.5) == FOUR_BITS


def test_noise_around_any_threshold_changes_the_method_at_most_once() -> None:
    for link in (0.2 * 1.2**power for power in range(45)):
        job = Job()
        names = [job.survey(link * each) for each in islice(cycle([1, 1.3, 0.8]), 12)]
        assert sum(map(bool, names[1:])) <= 1, link


@pytest.mark.parametrize("signs", [{"risk": "data"}, {"is_too_far": True}])
def test_what_has_ended_local_steps_once_ends_them_for_good(signs: dict[str, Any]) -> None:
    job = Job()
    assert job.survey(8) == DEFAULT
    assert job.survey(8, **signs) == FOUR_BITS
    assert job.survey(300) == ""


def test_rounds_that_never_block_give_way_to_the_default_control_for_good() -> None:
    job = Job()
    assert job.survey(20) == NEVER_BLOCKING
    assert job.survey(20, is_too_far=True) == DEFAULT
    assert job.survey(1.5) == FOUR_BITS
    assert job.survey(20) == DEFAULT


def test_a_link_near_a_threshold_does_not_skip_the_default_control() -> None:
    job = Job()
    assert "max_bytes" in job.survey(25)
    assert job.survey(23, is_too_far=True) == DEFAULT


def test_a_budget_that_cannot_hold_the_distance_grows_until_workers_are_identical() -> None:
    job = Job()
    names = [job.survey(300), *(job.survey(300, is_too_far=True) for _ in range(8))]
    assert "min_share=0.0625" in names[0]
    assert "low_rank" in names[1]
    assert job.auto.decision.name == FOUR_BITS
    assert len(set(filter(None, names))) == len(list(filter(None, names)))


def test_a_new_gap_after_a_resume_counts_at_once() -> None:
    job = Job()
    assert job.survey(100, "optimizer") == FOUR_BITS
    job.auto = replace(job.auto, max_gap=0.1)
    assert job.survey(100, "optimizer").startswith("controlled_streaming")


def test_the_pause_doubles_with_each_change_and_a_large_change_ignores_false_alarms() -> None:
    job = Job()
    job.survey(1.5)

    def pause(change: float) -> int:
        due = (decisions.is_worth_a_survey(job.auto.decision, n, change, 1.5) for n in range(9999))
        return [*due, True].index(True)

    assert (pause(1.4), pause(1.5)) == (9999, 16)
    job.survey(15)
    assert pause(1.5) == 32
    job.survey(15)
    job.survey(15)
    assert (pause(1.5), pause(4)) == (128, 32)


def test_rounds_show_a_change_only_if_all_of_them_do() -> None:
    job = Job()
    job.survey(300)
    assert decisions.lasting_change(job.auto.decision, [750, 300, 750, 330, 750]) == 1
    assert decisions.lasting_change(job.auto.decision, [3000, 3300, 6000]) == 10
    assert decisions.lasting_change(job.auto.decision, []) == 1


def test_the_line_has_the_measurements_the_gain_the_call_and_the_price_of_accuracy() -> None:
    job = Job()
    job.survey(100, "data", cosine=0.7)
    assert wording.line(job.auto, job.findings, job.outcome, FOUR_BITS) == (
        "At step 100, auto() has measured steps of 1 s and a link of 32 Mbit/s with a round trip "
        "of 0 s (link 100); the workers' data differ (a cosine of 0.70). It chooses --method "
        "'quantized_gradients()', whose steps should take 14 s and be 7.3 times as fast as with an "
        "exact all-reduce. Accuracy makes the job wait, because the workers' data differ: "
        "auto(max_gap=1.2) would save 93% of the time, and may end 1.2 above DDP's loss."
    )


def paced(pace: Pace, computed: list[float], waited: float = 0.0) -> Pace:
    now = pace._ended or 0.0
    for seconds in computed:
        now += seconds + waited
        pace.add_wait(waited)
        pace.end_step(now)
    return pace


def test_steps_that_compile_do_not_mislead_the_start() -> None:
    pace = paced(Pace(), [60, 40, 30, 25, 0.1], waited=4)
    assert pace.step == pytest.approx(0.1)
    assert pace.steps_waited == pytest.approx(200)


def test_a_start_that_was_slow_throughout_is_noticed_later() -> None:
    assert paced(Pace(step=30), [0.1] * 6).change == pytest.approx(300)


def test_an_evaluation_is_no_change_and_a_throttled_link_is_one() -> None:
    pace = paced(Pace(step=1), [1] * 8 + [50, 1, 1, 50])
    assert pace.change == 1
    assert paced(pace, [1] * 5, waited=3).change == pytest.approx(4)
