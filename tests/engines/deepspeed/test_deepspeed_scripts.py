"""A script that is right under DeepSpeed alone is right with the block: one job of four ranks."""

from typing import Any

import pytest
import torch
from torch.nn.utils import parameters_to_vector
from torch.testing import assert_close

from tests.engines.deepspeed.jobs import SCRIPTS, STREAMED, Reports, launch
from tests.support.dropped import assert_explained
from tests.support.problems import mlp
from tests.support.shared_jobs import needs, selected
from tests.support.streamed import assert_linear
from tests.support.thoroughness import LONG

pytestmark = pytest.mark.deepspeed

CHECKS = [
    *("timeout_of_own_group", "timeouts", "older_deepspeed", "lengths", "leaders", "step_costs"),
    *("skipped_updates", "keeps_last_two", "never_pushes"),
    *("hook", "refusals", "local_steps", "exports", "moved_tag", "local_disks", "first_release"),
    *("weights_alone", "loaded_apart", "swapped", "written_apart", "universal", "streams"),
    *("replaced", "one_bit", "dropped_names", "both_ways"),
    *("tiny_groups", "refused_conversions", "other_saves", "mounts_and_damaged_files"),
]
RUNS = [(script, *case) for script, cases in SCRIPTS.items() for case in cases]


@pytest.fixture(scope="module")
def four(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Reports:
    return launch(tmp_path_factory.mktemp("deepspeed"), 4, selected(request, CHECKS))


@pytest.mark.parametrize(("script", "stage", "size"), RUNS)
@needs("both_ways")
def test_averaging_in_every_step_gives_the_weights_counters_and_files_of_the_bare_engine(
    four: Reports, script: str, stage: int, size: Any
) -> None:
    for report in four:
        bare, ours = report["both_ways"][script][stage, size]
        for key, expected in bare.items():
            if isinstance(expected, torch.Tensor):
                assert_close({key: ours[key]}, {key: expected}, rtol=0, atol=1e-6)
            else:
                assert ours[key] == expected, key


@needs("local_steps")
def test_gradients_stay_inside_a_worker_however_they_are_reduced(four: Reports) -> None:
    for way, first in four[0]["local_steps"].items():
        assert not any(torch.equal(first, each["local_steps"][way]) for each in four[1:]), way


@needs("hook")
def test_a_block_is_read_or_warned_of(four: Reports) -> None:
    assert four[0]["hook"] == {
        "file": (True, False),
        "imported before": (True, False),
        "disabled": (False, False),
        "no optimizer": (False, True),
        "misspelt": (False, True),
        "too deep": (False, True),
        "past the hook": (False, True),
    }


@needs("timeout_of_own_group", "timeouts")
def test_all_groups_have_the_timeout_of_an_existing_process_group(four: Reports) -> None:
    assert [report["timeouts"] for report in four] == [[2 * 3600]] * 4


@needs("older_deepspeed")
def test_an_older_deepspeed_works_without_the_block_and_is_refused_with_it(four: Reports) -> None:
    without, (kind, text) = four[0]["older_deepspeed"]
    assert (without[0], kind) == ("none", "ImportError")
    assert "needs DeepSpeed 0.19 or later, and 0.18.5 is installed" in text


@needs("dropped_names")
def test_a_dropped_name_is_skipped_or_refused_by_initialize(four: Reports) -> None:
    assert set(four[0]["dropped_names"]["optional"].values()) == {3}
    for path, found in four[0]["dropped_names"]["needed"].items():
        assert_explained(path, found)


@needs("lengths")
def test_total_steps_comes_from_the_scheduler_unless_the_block_has_it(four: Reports) -> None:
    assert four[0]["lengths"] == {"configuration": 40, "client": 50, "block": 60}


@needs("never_pushes")
def test_dppf_that_does_not_push_is_warned_of_in_json(four: Reports) -> None:
    assert any('"total_steps": 10000' in text for text in four[0]["never_pushes"])


@needs("leaders")
def test_the_leader_is_chosen_by_the_loss_of_backward_unless_one_is_reported(four: Reports) -> None:
    found = sorted((report["leaders"] for report in four), key=lambda each: each["loss"])
    for each in found:
        assert_close(each["lowest"], found[0]["own"], rtol=0, atol=1e-6)
        assert_close(each["reported"], found[-1]["own"], rtol=0, atol=1e-6)


@pytest.mark.parametrize("stage", range(4))
@needs("step_costs")
def test_a_streamed_step_does_not_wait_for_the_device_and_rebuilds_weights_once(
    four: Reports, stage: int
) -> None:
    bare, streamed = four[0]["step_costs"][stage]
    assert (bare["early"], streamed["early"]) == (1, 0)
    for name in ("all_gather_dp_groups", "_partition_all_parameters"):
        assert streamed[name] == bare[name]


@needs("skipped_updates")
def test_weights_follow_a_round_also_where_the_update_is_skipped(four: Reports) -> None:
    for rank, report in enumerate(four):
        assert report["skipped_updates"] == [(rank != 1, True)] * 4


@needs("keeps_last_two")
def test_deleting_old_tags_frees_their_space(four: Reports) -> None:
    for report in four:
        files = report["keeps_last_two"]["files"]
        assert files[3:] == [files[1]] * 2
        assert report["keeps_last_two"]["loads"]


@needs("refusals")
def test_what_cannot_work_says_what_to_write(four: Reports) -> None:
    for report in four:
        for advice, (_, text) in report["refusals"].items():
            assert advice in text


@pytest.mark.parametrize("stage", [0, 2, 3])
@needs("exports")
def test_exports_give_worker_0_or_the_mean(four: Reports, stage: int) -> None:
    own = torch.stack([report["exports"][stage]["own"][0] for report in four])
    assert (own[0] - own[2]).abs().max() > 0.01
    for rank, report in enumerate(four):
        for kind, expected in {"own": own[rank], "first": own[0], "mean": own.mean(0)}.items():
            for exported in report["exports"][stage][kind]:
                assert_close(exported, expected)
        assert not report["exports"][stage]["mean"][0].requires_grad


@needs("moved_tag")
def test_the_folder_of_a_tag_holds_all_of_its_step(four: Reports) -> None:
    for report in four:
        assert report["moved_tag"]["same"]
        assert report["moved_tag"]["left"] == ["global_step6", "latest"]


@needs("moved_tag")
def test_a_save_that_fails_does_not_become_the_latest(four: Reports) -> None:
    assert [report["moved_tag"]["step after a failed save"] for report in four] == [1] * 4


@pytest.mark.parametrize("stage", [0, 2, 3])
@needs("local_disks")
def test_nodes_resume_from_disks_of_their_own(four: Reports, stage: int) -> None:
    """With each other's disks, they get each other's weights."""
    for rank, report in enumerate(four):
        same, step, _, from_other_disk = report["local_disks"][stage]
        assert (same, step) == (True, 2)
        assert from_other_disk.equal(four[(rank + 2) % 4]["local_disks"][stage][2])


@pytest.mark.parametrize("name", ["whole", "stage_2", "stage_3"])
@needs("first_release")
def test_checkpoints_of_the_first_release_go_on_with_its_numbers(four: Reports, name: str) -> None:
    """At stages 1 and 2 that release saved the outer optimizer of a worker's first shard alone."""
    for report in four:
        found = report["first_release"][name]
        assert found["counters"] == [7, 3, 48]
        assert found["warned"] == (name == "stage_2")
        known = 1 if found["warned"] else 2
        assert_close(found["outputs"][:known], found["expected"][:known])
        assert found["step"] == 6


@needs("weights_alone")
def test_no_state_of_a_method_moves_weights_that_were_loaded_alone(four: Reports) -> None:
    for report in four:
        assert len(report["weights_alone"]) == (55 if LONG else 27)
        assert {way: far for way, far in report["weights_alone"].items() if far > 1e-6} == {}


@pytest.mark.parametrize("how", ["written", "evaluated", "after the evaluation"])
@needs("replaced")
def test_no_earlier_round_moves_weights_that_were_replaced(four: Reports, how: str) -> None:
    for report in four:
        assert_close(report["replaced"][how], parameters_to_vector(mlp(5).parameters()))


@needs("loaded_apart")
def test_workers_that_load_weights_from_between_rounds_meet_again(four: Reports) -> None:
    """Each starts its outer optimizer from its own weights; a round halves that difference."""
    before, after = four[0]["loaded_apart"]
    assert after < before / 100


@pytest.mark.parametrize("stage", [0, 2])
@needs("swapped")
def test_weights_that_are_loaded_for_an_evaluation_leave_no_trace(
    four: Reports, stage: int
) -> None:
    for report in four:
        evaluated, undisturbed = report["swapped"][stage]
        assert_close(evaluated, parameters_to_vector(mlp(5).parameters()))
        assert undisturbed


@needs("written_apart")
def test_weights_written_through_data_are_averaged_and_leave_no_trace(four: Reports) -> None:
    for report in four:
        assert report["written_apart"] == {1: ([1.5], True), 3: ([1.5], True)}


@pytest.mark.parametrize("stage", [2, 3])
@needs("universal")
def test_a_universal_checkpoint_gives_worker_0_to_other_replicas(four: Reports, stage: int) -> None:
    for report in four:
        assert_close(report["universal"][stage][1:], (four[0]["universal"][stage][0], 3))


@pytest.mark.parametrize("case", STREAMED, ids=str)
@needs("streams")
def test_streaming_translates_adamw_and_resumes(four: Reports, case: Any) -> None:
    assert_linear([report["streams"][case] for report in four[:: case[2]]])


@needs("one_bit")
def test_one_bit_holds_replicas_together_and_resumes_bitwise(four: Reports) -> None:
    for runs in (runs for report in four for runs in report["one_bit"]):
        (whole, distance, summary), (resumed, *_), (_, alone, _) = runs.values()
        assert torch.equal(whole, resumed)
        assert distance < 0.7 * alone
        assert summary["target"] > 0


@needs("tiny_groups")
def test_a_conversion_there_and_back_trains_as_without_also_with_empty_shards(
    four: Reports,
) -> None:
    for report in four:
        for whole, converted in report["tiny_groups"].values():
            assert_close(converted, whole, rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", ["refused_conversions", "other_saves", "mounts_and_damaged_files"])
@needs("{name}")
def test_no_conversion_save_or_resume_damages_a_tag(four: Reports, name: str) -> None:
    """These checks assert on the ranks, and report that they have ended."""
    assert all(name in report for report in four)
