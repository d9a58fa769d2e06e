"""Workers of two ranks under Trainer, Accelerate and Lightning, with DDP and with ZeRO: one job."""

from typing import Any

import pytest
import torch

from tests.frameworks.oracle import (
    ACCUMULATE,
    assert_local_sgd,
    assert_quantized,
    assert_resumed,
    assert_streaming,
    results,
)
from tests.support.dropped import assert_explained
from tests.support.launchers import launch
from tests.support.shared_jobs import needs, selected
from tests.support.streamed import ADAM
from tests.support.thoroughness import crossed, time_limit
from tests.support.vit import HALF, PERIOD, STEPS

FRAMEWORKS = ["trainer", "accelerate", "lightning"]
WAYS = ["0_theirs", "1_ours", "2_theirs", "3_theirs", "3_ours"]
"""ZeRO's stage, and whose class is used: theirs with the block, or ours with ``method=``."""
ZERO = [f"zero_{name}_{way}" for name, way in crossed(FRAMEWORKS[:2], WAYS, whole=1)]
LORA = ["zero_lora_2", "zero_lora_3"]
QUANTIZED = [("trainer", 2), ("accelerate", 1), ("lightning", 2)]
"""A framework, and its replica size."""
RUNS = [*FRAMEWORKS, "one_trainer", *(pytest.param(n, marks=pytest.mark.deepspeed) for n in ZERO)]


@pytest.fixture(scope="module")
def four(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> dict[str, list[Any]]:
    checks = [*FRAMEWORKS, "one_trainer", *(f"streams_{n}" for n in FRAMEWORKS)]
    checks += [f"{kind}_{n}" for kind in ("node", "one_bit", "low_rank") for n in FRAMEWORKS]
    checks += ["dropped_names", *(f"quantized_{name}_{size}" for name, size in QUANTIZED)]
    checks += ["quantized_vit"]
    checks += ["zero_dropped_names", "zero_quantized"]
    checks += [*ZERO, "zero_pretrained", "zero_other_blocks", "zero_lightning", *LORA]
    checks = selected(request, checks)
    folder = str(tmp_path_factory.mktemp("four"))
    env = {"TORCHDYNAMO_DISABLE": "1"}  # ZeRO would import torch's compiler, for Muon alone
    reports = launch(
        "torchrun", 4, "tests.frameworks.four_ranks", [folder, *checks], time_limit(780), env
    )
    return {name: [report[name] for report in reports] for name in checks}


@pytest.mark.parametrize("name", RUNS)
@needs("{name}")
def test_workers_accumulate_train_evaluate_the_mean_and_resume(four: Any, name: str) -> None:
    ranks = results(four, name)
    assert_local_sgd([rank["whole"] for rank in ranks], replica_size=2)
    for rank in ranks:
        assert_resumed(rank["again"], rank["whole"])


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("{name}")
def test_each_worker_has_one_file_and_its_size_divides_the_ranks(four: Any, name: str) -> None:
    for rank in results(four, name):
        assert rank["files"] == ["worker-0-of-2.pt", "worker-1-of-2.pt"]
        assert "replica_size is 3, and the job has 4 ranks" in rank["refused"]
        assert 'consensus={"replica_size": "node"}' in rank["refused"]


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("node_{name}")
def test_a_node_is_a_worker_whose_groups_have_the_jobs_timeout(four: Any, name: str) -> None:
    sizes = (4, 1) if name == "lightning" else (2,)
    assert results(four, f"node_{name}") == [{(size, 1.0) for size in sizes}] * 4


@pytest.mark.deepspeed
@pytest.mark.parametrize("way", WAYS)
@needs("zero_trainer_{way}")
def test_trainer_keeps_the_rule_rotates_and_ends_with_the_best_mean(four: Any, way: str) -> None:
    ranks = results(four, f"zero_trainer_{way}")
    for rank in ranks:
        assert torch.equal(rank["whole"]["read"], ranks[0]["whole"]["weights"][PERIOD * ACCUMULATE])
        best, _, at_the_end = rank["whole"]["evaluated"]
        torch.testing.assert_close([at_the_end, *rank["exported"]], [best] * 3)
        assert rank["kept"] == [f"checkpoint-{HALF}"]
        assert rank["whole"]["total_steps"] == rank["again"]["total_steps"] == STEPS
        assert STEPS // PERIOD in rank["whole"]["logged"]


@pytest.mark.deepspeed
@needs("zero_pretrained")
def test_a_model_that_from_pretrained_shards_is_exported_as_evaluated(four: Any) -> None:
    for rank in results(four, "zero_pretrained"):
        assert rank["rounds"] == 1
        assert rank["exported"] == pytest.approx(rank["evaluated"], rel=1e-5)


@pytest.mark.deepspeed
@needs("zero_other_blocks")
def test_without_the_block_trainer_is_left_alone_and_ours_needs_one_method(four: Any) -> None:
    ranks = results(four, "zero_other_blocks")
    for rank in ranks:
        assert rank["none"][0] == "Trainer"
        assert all(torch.equal(rank[key][1], ranks[0]["none"][1]) for key in ("none", "disabled"))
        assert torch.equal(rank["streaming"][1], ranks[0]["streaming"][1])
        assert "block is not read" in rank["unread"]
        assert "TypeError: there is no method" in rank["no method"]
        assert "describe the method in only one of the two places" in rank["two methods"]


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("streams_{name}")
def test_streaming_over_a_graph_translates_adamw_and_resumes(four: Any, name: str) -> None:
    ranks = results(four, f"streams_{name}")
    assert_streaming([rank["whole"] for rank in ranks], replica_size=2)
    for rank in ranks:
        assert_resumed(rank["again"], rank["whole"])


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("streams_{name}")
def test_the_forward_pass_runs_outside_the_step_of_streaming(four: Any, name: str) -> None:
    assert results(four, f"streams_{name}")[0]["whole"]["betas"] == {ADAM["betas"]}


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("one_bit_{name}")
def test_one_bit_over_a_graph_evaluates_the_mean_and_resumes(four: Any, name: str) -> None:
    ranks = results(four, f"one_bit_{name}")
    own = torch.stack([rank["whole"]["weights"][HALF * ACCUMULATE] for rank in ranks])
    assert torch.equal(own[0], own[1])
    assert (own[0] - own[2]).abs().max() > 1e-3
    for rank in ranks:
        torch.testing.assert_close(rank["whole"]["evaluated"][0], own.mean(0))
        assert_resumed(rank["again"], rank["whole"])


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("low_rank_{name}")
def test_the_name_of_streaming_keeps_the_workers_identical(four: Any, name: str) -> None:
    ranks = results(four, f"low_rank_{name}")
    for rank in ranks:
        evaluated = rank["whole"]["evaluated"], ranks[0]["whole"]["evaluated"]
        torch.testing.assert_close(*evaluated, rtol=0, atol=0)
        assert torch.equal(rank["whole"]["weights"][-1], ranks[0]["whole"]["weights"][-1])
        assert_resumed(rank["again"], rank["whole"])


@pytest.mark.parametrize(("name", "size"), QUANTIZED)
@needs("quantized_{name}_{size}")
def test_quantized_gradients_follow_the_reference_and_resume(
    four: Any, name: str, size: int
) -> None:
    ranks = results(four, f"quantized_{name}_{size}")
    assert_quantized([rank["whole"] for rank in ranks], size)
    for rank in ranks:
        assert rank["files"] == [f"worker-{number}-of-4.pt" for number in range(4)]
        assert_resumed(rank["again"], rank["whole"])
        assert torch.equal(rank["elsewhere"]["weights"][0], rank["again"]["weights"][0])
        assert torch.equal(rank["elsewhere"]["weights"][-1], ranks[0]["elsewhere"]["weights"][-1])


@needs("quantized_vit")
def test_quantized_gradients_stop_together_and_resume_from_small_files(four: Any) -> None:
    for rank in results(four, "quantized_vit"):
        assert torch.equal(rank["again"], rank["whole"])
        own, of_optimizer = rank["sizes"]
        assert own < of_optimizer


@pytest.mark.deepspeed
@needs("zero_quantized")
def test_quantized_gradients_under_zero_export_what_is_evaluated_and_resume(four: Any) -> None:
    for rank in results(four, "zero_quantized"):
        assert torch.equal(rank["exported"], rank["whole"]["evaluated"][0])
        assert_resumed(rank["again"], rank["whole"])
        assert_resumed(rank["accelerate"]["again"], rank["accelerate"]["whole"])


@needs("dropped_names")
def test_a_framework_that_has_dropped_a_name_is_refused_at_the_start(four: Any) -> None:
    for path, found in results(four, "dropped_names")[0].items():
        assert_explained(path, found)


@pytest.mark.deepspeed
@needs("zero_dropped_names")
def test_a_patch_whose_target_is_gone_matters_only_with_the_block(four: Any) -> None:
    plain, with_block = results(four, "zero_dropped_names")[0]
    assert set(plain.values()) == {"Trainer"}
    for path, found in with_block.items():
        assert_explained(path, found)


@pytest.mark.deepspeed
@pytest.mark.parametrize("name", LORA)
@needs("{name}")
def test_adapters_in_bf16_export_their_mean_and_resume(four: Any, name: str) -> None:
    ranks = results(four, name)
    own = torch.stack([rank["whole"]["trained"][HALF] for rank in ranks])
    assert own.dtype == torch.bfloat16
    assert (own[0] - own[2]).abs().max() > 0.01
    for rank in ranks:
        assert torch.equal(rank["exported"], rank["whole"]["evaluated"][0])
        torch.testing.assert_close(rank["exported"], own.mean(0), rtol=0, atol=2e-3)
        rest = rank["whole"]["trained"][HALF:]
        torch.testing.assert_close(rank["again"]["trained"], rest, rtol=0, atol=0)


@pytest.mark.deepspeed
@needs("zero_lightning")
def test_lightnings_deepspeed_strategy_warns_of_the_block(four: Any) -> None:
    results(four, "zero_lightning")
