"""DeepSpeed's engines as workers: worker.py under its launcher, 4, 2 and 1 ranks.

Starting a job is slow, so there is one for each number of ranks; those of 2 and 1 also load the
checkpoints that 4 ranks saved. The oracle is the same training without DeepSpeed: stacked workers,
torch's optimizers, formulas. R numbers are those of the case list.
"""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from consensus_opt import RoundRecord, consensus_control, gossip_sgd, local_sgd, quadratic_sync
from tests.engines.deepspeed.jobs import RESUMED, Reports, launch, rows
from tests.engines.deepspeed.oracle import STEPS, close, stacked
from tests.support.engines import is_lowest_deepspeed
from tests.support.problems import DTYPES, gradient, mlp
from tests.support.shared_jobs import needs, selected

pytestmark = pytest.mark.deepspeed

ENGINES = [f"{stage}-{dtype}" for stage in range(4) for dtype in DTYPES]
AT_FOUR = [
    *("trajectories", "accumulates_bf16_in_fp32", "quadratic_sync", "r143", "r144"),
    *("r146", "r150", "r151", "r154", "r155"),
    *("ways_to_an_optimizer", "shares_data"),
    *("inside_averaged", "other_models", "gradient_targets", "no_norm", "clipped_streaming"),
    *("saves", "saved_by_fewer", "r148", "plain_checkpoint"),
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("deepspeed")


@pytest.fixture(scope="module")
def four(request: pytest.FixtureRequest, folder: Path) -> Reports:
    return launch(folder, 4, selected(request, AT_FOUR), "deepspeed")


@pytest.fixture(scope="module")
def two(request: pytest.FixtureRequest, folder: Path, four: Reports) -> Reports:
    checks = ["timeouts", "loads", "killed_while_saving"]
    return launch(folder, 2, selected(request, checks))


@pytest.fixture(scope="module")
def one(request: pytest.FixtureRequest, folder: Path, two: Reports) -> Reports:
    return launch(folder, 1, selected(request, ["alone", "loads", "after_the_kill"]))


# -------------------------------------------------------------------------- trajectories


@pytest.mark.parametrize("name", ENGINES)
@needs("trajectories")
def test_each_stage_and_dtype_takes_the_path_of_stacked_workers(four: Reports, name: str) -> None:
    for step, expected in enumerate(stacked(4, gossip_sgd("ring"), name.split("-")[1])):
        assert torch.equal(rows(four, "trajectories", name, "path", step), expected)
    assert all(all(report["trajectories"][name]["agree"]) for report in four)


@pytest.mark.parametrize("name", ENGINES)
@needs("trajectories")
def test_averaged_is_the_mean_model_for_the_engine_and_restores_every_bit(
    four: Reports, name: str
) -> None:
    own = rows(four, "trajectories", name, "path", -1)
    mean = own.double().mean(0).float().expand(4, -1)
    close(rows(four, "trajectories", name, "averaged"), mean)
    distance = (own - mean).square().sum(1).mean().sqrt()
    for report in four:
        found = report["trajectories"][name]
        assert found["averaged_agree"]
        assert found["averaged_changes_outputs"]
        assert found["restored"]
        assert found["same_outputs"]
        assert found["distance"] == pytest.approx(distance.item(), rel=1e-4)


@needs("quadratic_sync")
def test_periods_follow_the_schedulers_learning_rate_and_rounds_are_recorded(
    four: Reports,
) -> None:
    steps: list[int] = []
    method = quadratic_sync(0.1, min_period=1)

    def schedule(optimizer: Any) -> Any:
        optimizer._worker.monitor.sinks = (lambda record: steps.append(record.step),)
        return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)

    expected = stacked(4, method, steps=12, total=None, schedule=schedule)[-1]
    assert four[0]["quadratic_sync"]["steps"] == steps
    close(rows(four, "quadratic_sync", "weights"), expected)


@pytest.mark.parametrize("kind", [*RESUMED, "0-fp16"])
@needs("gradient_targets")
def test_the_gradient_target_follows_the_norms_before_clipping(four: Reports, kind: str) -> None:
    records: list[RoundRecord] = []
    stacked(4, consensus_control("ring", during=(0.0, 1.0)), kind[2:], telemetry=records.append)
    expected = [record.target for record in records]
    tolerance = {"fp32": 1e-4, "bf16": 0.02, "fp16": 0.005}[kind[2:]]
    for report in four:
        found = report["gradient_targets"]
        assert found[kind] == pytest.approx(expected, rel=tolerance)
        if kind == "0-fp32":
            assert found["clipped"] == pytest.approx([expected[0]] * 2, rel=tolerance)


@needs("clipped_streaming")
def test_streaming_changes_to_low_rank_gradients_if_the_engine_clips_for_sgd(four: Reports) -> None:
    changed = dict.fromkeys(("0 0.01", "2 0.01", "3 0.01"), "low_rank_gradients")
    for report in four:
        assert report["clipped_streaming"] == changed | {"2 100.0": "controlled_streaming"}


@needs("no_norm")
def test_a_gradient_target_without_the_norm_is_refused(four: Reports) -> None:
    for report in four:
        if is_lowest_deepspeed():  # it refuses the setting itself
            assert "compute_grad_norm\n  Extra inputs are not permitted" in report["no_norm"]
            continue
        assert "compute_grad_norm' is false" in report["no_norm"]
        assert 'write "compute_grad_norm": true' in report["no_norm"]


@needs("timeouts")
def test_all_groups_have_the_timeout_of_deepspeeds_variable(two: Reports) -> None:
    assert [report["timeouts"] for report in two] == [[7 * 60]] * 2


@needs("alone")
def test_a_world_of_one_is_the_engine_alone(one: Reports) -> None:
    for found in one[0]["alone"].values():
        assert found["ours"] == found["plain"]
        assert (found["clock"], found["kind"]) == (STEPS, True)


@needs("shares_data")
def test_training_data_are_shared_out(four: Reports) -> None:
    seen = [report["shares_data"]["seen"] for report in four]
    assert sorted(i for part in seen for i in part) == list(range(32))
    assert [report["shares_data"]["evaluated"][:2] for report in four] == [
        [0, 4],
        [1, 5],
        [2, 6],
        [3, 7],
    ]
    assert all(report["shares_data"]["batch"] == [16, 4] for report in four)


@needs("ways_to_an_optimizer")
def test_optimizer_scheduler_and_configuration_may_come_in_any_of_deepspeeds_ways(
    four: Reports,
) -> None:
    by_name, by_callable, by_file = (
        rows(four, "ways_to_an_optimizer", "weights", i) for i in range(3)
    )
    assert torch.equal(by_name, by_callable)
    assert torch.equal(by_name, by_file)
    assert all(report["ways_to_an_optimizer"]["kept"] for report in four)
    assert all(report["ways_to_an_optimizer"]["returned"] for report in four)


@needs("inside_averaged")
def test_a_step_and_checkpoints_inside_averaged_are_refused(four: Reports) -> None:
    for report in four:
        for kind, text in report["inside_averaged"]["refused"]:
            assert kind == "RuntimeError"
            assert "was called inside 'with optimizer.averaged():'" in text


@needs("other_models")
def test_ranks_with_other_models_all_hear_of_it(four: Reports) -> None:
    for report in four:
        kind, text = report["other_models"]["refused"]
        assert kind == "RankMismatchError"
        assert "[1]" in text


# -------------------------------------------------------------------------- checkpoints


@pytest.mark.parametrize("name", RESUMED)
@needs("saves")
def test_a_resumed_run_has_the_same_bits(four: Reports, name: str) -> None:
    for rank, report in enumerate(four):
        found = report["saves"][name]
        assert found["loaded"] == found["saved"]
        assert found["resumed"] == found["went on"]
        assert found["agree"]
        assert found["clock"] == 3
        assert found["exchanges"][0] == found["exchanges"][1] == 3
        own = f"replica_{rank}" if rank else ""
        assert Path(found["path"]).parent == Path(name, "global_step3", own)


@pytest.mark.parametrize("name", RESUMED)
@needs("saves", "loads")
def test_R147_saved_at_4_loads_at_2_and_at_1(
    four: Reports, two: Reports, one: Reports, name: str
) -> None:
    for reports in (two, one):
        for rank, report in enumerate(reports):
            found = report["loads"][name]
            assert found["loaded"] == four[rank]["saves"][name]["saved"]
            assert (found["clock"], found["later"], found["finite"]) == (3, 5, True)


@needs("killed_while_saving", "after_the_kill")
def test_a_job_that_is_killed_while_it_saves_resumes_from_the_checkpoint_before(
    one: Reports,
) -> None:
    found = one[0]["after_the_kill"]
    assert [name for name in found["left behind"] if name.endswith(".draft")]
    assert found["step"] == 2
    close(torch.tensor(found["loaded"]), stacked(2, local_sgd(9), steps=2)[-1][0])
    assert found["after the next save"] == []


@needs("saved_by_fewer")
def test_workers_that_are_gone_leave_nothing_behind_that_is_loaded(four: Reports) -> None:
    found = [report["saved_by_fewer"] for report in four]
    assert [each["clock"] for each in found] == [3] * 4
    for m in range(2):  # worker m loads number m modulo two
        assert found[m]["loaded"] == found[m + 2]["loaded"]


@needs("r148", "saves")
def test_R148_client_state_and_the_state_of_consensus_do_not_meet(four: Reports) -> None:
    for report in four:
        for name in RESUMED:
            assert report["saves"][name]["client"] == {"epoch": 7, "best": [0.5]}
            assert not report["saves"][name]["other keys"]
        kind, text = report["r148"]["refused"]
        assert kind == "ValueError"
        assert "'consensus'" in text


@needs("plain_checkpoint")
def test_a_checkpoint_without_consensus_starts_all_workers_alike(four: Reports) -> None:
    for report in four:
        found = report["plain_checkpoint"]
        assert found["module only"] == found["all"] == found["plain"]
        assert (found["clock"], found["dp"]) == (0, 4)


# -------------------------------------------------------------------------- case table


@needs("r143")
def test_R143_stage_3_moves_its_own_pieces_and_needs_no_gathered_weights(four: Reports) -> None:
    own = stacked(4, gossip_sgd("ring"), "bf16", 2)[-1]
    close(rows(four, "r143", "masters"), own.mean(0).expand(4, -1))
    for report in four:
        assert report["r143"]["outside"] == [0, 0, 0, 0]
        assert report["r143"]["agree"]


@needs("r144")
def test_R144_zero_takes_torchs_optimizers_and_asks_about_others(four: Reports) -> None:
    expected = stacked(4, gossip_sgd("ring"), steps=2)[-1]
    assert torch.equal(rows(four, "r144", "torch's own"), expected)
    assert torch.equal(rows(four, "r144", "by a callable"), expected)
    for report in four:
        for case in ("told not to", "unknown"):
            assert "zero_allow_untested_optimizer" in report["r144"][case][1]


@needs("r146")
def test_R146_a_scheduler_of_another_optimizer_is_refused_with_advice(four: Reports) -> None:
    for report in four:
        kind, text = report["r146"]["refused"]
        assert kind == "ValueError"
        assert "lr_scheduler=lambda optimizer" in text
        assert report["r146"]["lr"] == pytest.approx([0.1 / 2**5])  # two schedulers
        assert report["r146"]["same"]
        assert report["r146"]["warned"] == []


@needs("r150")
def test_R150_only_the_end_of_an_accumulation_counts(four: Reports) -> None:
    boundaries = [[0, False]] * 3 + [[1, True]] + [[1, False]] * 3 + [[2, True]]
    own = rows(four, "r150", "weights")
    assert torch.equal(own, own[:1].expand_as(own))
    for report in four:
        assert report["r150"]["seen"] == boundaries
        assert report["r150"]["mixed"] == boundaries
        assert report["r150"]["own clock"] == [2, 2]
        assert report["r150"]["own"] == report["r150"]["weights"]


@needs("r151")
def test_R151_the_launcher_without_a_gpu_gives_gloo(four: Reports) -> None:
    for report in four:
        assert report["r151"] == {
            "backend": "gloo",
            "device": "cpu",
            "world": 4,
            "transport": "TorchTransport",
            "workers": 4,
        }


@needs("trajectories", "accumulates_bf16_in_fp32")
def test_R152_bf16_at_stage_1_with_a_client_optimizer(four: Reports) -> None:
    expected = stacked(4, gossip_sgd("ring"), "bf16")[-1]
    assert torch.equal(rows(four, "trajectories", "1-bf16", "path", -1), expected)
    assert torch.equal(rows(four, "accumulates_bf16_in_fp32", "path", -1), expected)
    for report in four:
        found = report["accumulates_bf16_in_fp32"]
        assert found["optimizer"] == "BF16_Optimizer"
        assert all(found["agree"])
        assert found["averaged_agree"]
        assert found["restored"]


@pytest.mark.parametrize("stage", range(4))
@needs("r154")
def test_R154_an_overflow_on_one_rank_skips_its_step_and_not_the_round(
    four: Reports, stage: int
) -> None:
    model = mlp().half()
    start = torch.cat([p.detach().flatten() for p in model.parameters()]).float()
    masters = [nn.Parameter(start.clone()) for _ in range(4)]
    optimizers = [torch.optim.SGD([p], lr=0.1, momentum=0.9, nesterov=True) for p in masters]
    for step in range(5):
        for rank, (master, optimizer) in enumerate(zip(masters, optimizers, strict=True)):
            master.grad = gradient(model, master.detach(), rank, step, "fp16")
            if (rank, step) != (1, 2):
                optimizer.step()
        mean = torch.stack([p.detach() for p in masters]).mean(0)
        for master in masters:
            master.data.copy_(mean)
    torch.testing.assert_close(
        rows(four, "r154", str(stage), "masters"), mean.expand(4, -1), rtol=1e-3, atol=1e-4
    )
    for rank, report in enumerate(four):
        found = report["r154"][str(stage)]
        assert found["applied"] == [(rank, step) != (1, 2) for step in range(5)]
        assert found["skipped"] == (rank == 1)
        assert (found["clock"], found["rounds"], found["agree"]) == (5, 5, True)


@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
@needs("r155")
def test_R155_the_masters_are_averaged_and_the_next_step_keeps_it(
    four: Reports, dtype: str
) -> None:
    path = stacked(4, local_sgd(2), dtype)
    for step in range(4):
        close(rows(four, "r155", dtype, step, 0), path[step])
        assert all(report["r155"][dtype][step][1] for report in four)
    for step in (1, 3):
        own = rows(four, "r155", dtype, step, 0)
        assert torch.equal(own, own[:1].expand_as(own))
