"""Hugging Face Trainer, Accelerate and Lightning: a tiny ViT trained with each on two real ranks.

All checks run in one job (worker.py and the modules that it imports): imports take seconds.
The oracle is what the workers held after each step: checkpoints and evaluations are of their mean,
and a resumed run is bitwise identical.
"""

import csv
import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from benchmarks.common import launchers
from consensus_opt import ConsensusOptimizer, local_sgd
from tests.frameworks.oracle import (
    ACCUMULATE,
    assert_go_on_from_the_mean,
    assert_local_sgd,
    assert_resumed,
    results,
)
from tests.support.harness import error_of
from tests.support.launchers import launch
from tests.support.preload import FRESH_RANK_0
from tests.support.problems import flat, mlp, same
from tests.support.shared_jobs import needs, selected
from tests.support.thoroughness import time_limit
from tests.support.vit import HALF, PERIOD, STEPS

CHECKS = (
    "trainer",
    "accelerate",
    "schedulers_under_accelerate",
    "rule_trainer",
    "rule_accelerate",
    "rule_lightning",
    "falls_back",
    "refused",
    "gossip",
    "same_batches",
    "toggled_optimizers",
    "own_wrapper",
    "own_starts",
    "own_hook",
    "wrappers_around_wrappers",
    "lightning",
    "folders_trainer",
    "folders_accelerate",
    "folders_lightning",
    "frozen_bases",
    "merging_layers",
    "trainable_only",
    "bin_file",
    "sharded_experts",
    "saving_alone",
    "other_saves",
    "lightning_files",
    "layers_reset_after_ddp",
    "own_tensors_stay",
    "released_residuals",
    "released_local_steps",
    "rank_0_saves_alone",
    "rank_0_exports_alone",
)

Results = dict[str, list[Any]]
"""What each rank saw, by check."""


@pytest.fixture(scope="module")
def two(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Results:
    checks = selected(request, CHECKS)
    folder = str(tmp_path_factory.mktemp("frameworks"))
    reports = launch("torchrun", 2, "tests.frameworks.worker", [folder, *checks], time_limit(780))
    return {name: [r[name] for r in reports] for name in checks}


def mean_after(ranks: list[Any], step: int) -> Tensor:
    return torch.stack([rank["whole"]["steps"][step] for rank in ranks]).mean(0)


def distance_after(ranks: list[Any], step: int) -> float:
    first, second = (rank["whole"]["steps"][step] for rank in ranks)
    return float((first - second).norm())


FRAMEWORKS = ["trainer", "accelerate", "lightning"]


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("{name}")
def test_workers_take_local_steps_and_are_equal_at_the_end(two: Results, name: str) -> None:
    ranks = results(two, name)
    assert all(distance_after(ranks, step) > 0.01 for step in (2, 4, 5, 7))
    assert same(ranks[0]["whole"]["end"], ranks[1]["whole"]["end"])
    torch.testing.assert_close(ranks[0]["whole"]["end"], mean_after(ranks, STEPS))


@needs("trainer")
def test_the_best_model_is_loaded_at_the_end_by_its_renamed_weights(two: Results) -> None:
    for rank in results(two, "trainer"):
        assert same(rank["best"]["end"], rank["best"]["best"])
        assert not same(rank["best"]["end"], rank["whole"]["end"])
        assert same(rank["whole"]["at the end"], rank["whole"]["end"])
        assert rank["other head"]["eval"] == pytest.approx(rank["other head"]["best loss"])


@pytest.mark.parametrize("name", ["trainable_only", "bin_file", "sharded_experts"])
@needs("{name}")
def test_trainer_loads_what_the_files_hold_and_keeps_the_rest(two: Results, name: str) -> None:
    ranks = results(two, name)
    saved = torch.stack([rank["saved"] for rank in ranks])
    frozen = (saved == ranks[0]["start"]).all(0)
    assert not frozen.all()
    for loaded in (rank[key] for rank in ranks for key in ("best", "resumed")):
        torch.testing.assert_close(loaded, saved.mean(0), rtol=0, atol=1e-7)
        assert same(loaded[frozen], ranks[0]["start"][frozen])


@pytest.mark.parametrize("call", ["save_checkpoint", "ckpt_path"])
@needs("saving_alone")
def test_a_rank_that_saves_or_resumes_alone_raises_on_all_ranks(two: Results, call: str) -> None:
    for rank in results(two, "saving_alone"):
        assert "RankMismatchError: ranks are in different calls" in rank[call]


@needs("own_tensors_stay")
def test_with_identical_workers_tensors_that_ddp_ignores_stay_and_resume(two: Results) -> None:
    for rank, found in enumerate(results(two, "own_tensors_stay")):
        assert all(
            each == [rank, rank] for each in (*found["seen"], found["end"], found["resumed"])
        )


@needs("layers_reset_after_ddp")
def test_with_identical_workers_layers_reset_after_ddp_start_from_rank_0(two: Results) -> None:
    for weights in results(two, "layers_reset_after_ddp"):
        assert not weights.any()


@needs("rank_0_saves_alone")
def test_with_identical_workers_rank_0_may_save_alone_over_older_files(two: Results) -> None:
    ranks = results(two, "rank_0_saves_alone")
    for rank in ranks:
        assert rank["clock"] == 4
        assert same(rank["loaded"], rank["saved"])
        assert same(rank["again"], ranks[0]["again"])
        torch.testing.assert_close(rank["again"], rank["whole"], rtol=0, atol=1e-3)  # one step's lr


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("released_residuals")
def test_quantized_gradients_resume_from_a_checkpoint_of_0_4_0(two: Results, name: str) -> None:
    for rank in results(two, "released_residuals"):
        assert_resumed(*rank[name], atol=1e-6)


@needs("released_local_steps")
def test_streaming_resumes_from_the_mean_of_local_steps_of_0_8_0(two: Results) -> None:
    assert_go_on_from_the_mean(results(two, "released_local_steps"))


@needs("same_batches")
def test_our_accelerator_warns_in_the_first_round_of_the_same_batches(two: Results) -> None:
    for told in results(two, "same_batches"):
        assert sum("read the same batches" in text for text in told) == 1


@needs("toggled_optimizers")
def test_a_module_that_toggles_its_optimizers_trains_as_under_ddp(two: Results) -> None:
    for plain, ours in results(two, "toggled_optimizers"):
        torch.testing.assert_close(ours, plain)


@needs("rank_0_exports_alone")
def test_with_identical_workers_rank_0_may_export_alone(two: Results) -> None:
    assert {"model.safetensors", "pl"} <= set(results(two, "rank_0_exports_alone")[0])


@needs("trainer")
def test_trainer_logs_the_summary_with_the_training_loss(two: Results) -> None:
    for whole in (rank["whole"] for rank in results(two, "trainer")):
        for logs in (whole["logs"], whole["logged"]):
            rounds = [line["consensus/rounds"] for line in logs if "loss" in line]
            assert rounds == [step // PERIOD for step in range(1, STEPS + 1)]
            (last,) = [line for line in logs if "train_loss" in line]
            assert last["consensus/bytes_sent"] == whole["bytes"] > 0
            assert last["consensus/push"] > 0
            assert not any("consensus/rounds" in line for line in logs if "eval_loss" in line)


@needs("lightning")
def test_lightning_logs_the_summary_in_the_steps_of_the_loss(two: Results) -> None:
    first = results(two, "lightning")[0]
    rows = list(csv.DictReader(first["csv"].splitlines()))
    ours = [row for row in rows if row["consensus/rounds"]]
    assert [row["step"] for row in ours] == [row["step"] for row in rows if row["loss"]]
    assert [float(row["consensus/rounds"]) for row in ours] == [n // PERIOD for n in (2, 4, 6, 8)]
    assert float(ours[-1]["consensus/bytes_sent"]) == first["whole"]["bytes"]


@needs("schedulers_under_accelerate")
def test_accelerate_takes_total_steps_from_each_optimizers_scheduler(two: Results) -> None:
    for rank in results(two, "schedulers_under_accelerate"):
        assert rank["usual"] == [(4, 4), (6, 6)]
        assert rank["manual"] == rank["split"] == [(7, 7), (12, 12)]
        assert rank["given"] == [(50, 4), (50, 6)]


@needs("trainer")
def test_rounds_wait_as_long_as_trainers_ddp_timeout(two: Results) -> None:
    assert [rank["whole"]["timeout"] for rank in results(two, "trainer")] == [61, 61]


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("{name}")
def test_a_run_resumed_from_a_checkpoint_between_rounds_is_bitwise_identical(
    two: Results, name: str
) -> None:
    for rank in results(two, name):
        for step in range(HALF + 1, STEPS + 1):
            assert same(rank["again"]["steps"][step], rank["whole"]["steps"][step])


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("{name}")
def test_the_checkpoint_loads_into_a_plain_model_and_is_the_mean(two: Results, name: str) -> None:
    ranks = results(two, name)
    torch.testing.assert_close(ranks[0]["half"], mean_after(ranks, HALF))


@pytest.mark.parametrize("name", FRAMEWORKS)
@pytest.mark.parametrize("kind", ["link", "copy", "compiled", "released"])
@needs("folders_{name}")
def test_each_worker_resumes_from_its_own_state(two: Results, name: str, kind: str) -> None:
    for rank in results(two, f"folders_{name}"):
        assert_resumed(rank[kind], rank["whole"], atol=1e-5 if kind == "released" else 0)


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("folders_{name}")
def test_workers_do_not_save_a_frozen_base(two: Results, name: str) -> None:
    first, second = results(two, f"folders_{name}")[0]["bytes"]
    assert first + second < 20_000  # the base has 80,000


@needs("frozen_bases")
def test_a_frozen_base_comes_from_the_checkpoint_or_is_checked(two: Results) -> None:
    for rank in results(two, "frozen_bases"):
        for kind in ("lora", "probe"):
            weights, told = rank[f"{kind} again"]
            assert same(weights, rank[kind][0])
            assert not told
        assert "build the model from the same base" in rank["other base"][1][0]


@pytest.mark.parametrize("name", ["trainer", "accelerate"])
@needs("merging_layers")
def test_layers_that_merge_in_eval_keep_their_frozen_weight(two: Results, name: str) -> None:
    ranks = [rank[name] for rank in results(two, "merging_layers")]
    assert_local_sgd(ranks, replica_size=1)
    assert all(rank["base moved"] < 1e-5 for rank in ranks)


@needs("trainer")
def test_trainer_counts_optimizer_steps_and_evaluates_the_mean_model(two: Results) -> None:
    for rank in results(two, "trainer"):
        whole = rank["whole"]
        assert (whole["rounds"], whole["total_steps"]) == ([3, 6], STEPS)
        evaluated = [line["eval_loss"] for line in whole["logs"] if "eval_loss" in line]
        assert evaluated[0] == pytest.approx(rank["half loss"], rel=1e-5)
        assert whole["eval"] == pytest.approx(rank["end loss"], rel=1e-5)
        for logs in (whole["logs"], rank["bf16"]):
            losses = [line["loss"] for line in logs if "loss" in line]
            assert losses[-1] < 0.9 * losses[0]


@needs("trainer")
def test_trainer_starts_from_the_mean_where_another_number_of_workers_saved(two: Results) -> None:
    for rank in results(two, "trainer"):
        assert same(rank["from others"], rank["half"])


@needs("trainer")
def test_trainer_told_to_stop_on_one_rank_saves_on_all_after_the_next_round(two: Results) -> None:
    for rank in results(two, "trainer"):
        stopped, after = rank["stopped"], rank["after stop"]
        assert list(stopped["steps"]) == [1, 2, 3]
        assert stopped["rounds"] == [PERIOD]
        assert list(after["steps"]) == list(range(PERIOD + 1, STEPS + 1))
        for step, bits in (stopped["steps"] | after["steps"]).items():
            assert same(bits, rank["whole"]["steps"][step])


@needs("accelerate")
def test_accelerate_saves_the_mean_once_and_each_workers_own(two: Results) -> None:
    ranks = results(two, "accelerate")
    names = ranks[0]["whole"]["names"]
    assert {"model.safetensors", "optimizer.bin"} <= set(names)
    assert [n for n in names if n.startswith("worker")] == ["worker-0-of-2.pt", "worker-1-of-2.pt"]
    for rank in ranks:
        assert rank["whole"]["rounds"] == rank["again"]["rounds"] == STEPS // PERIOD
        assert rank["whole"]["apart"] == pytest.approx(distance_after(ranks, HALF) / 2, rel=1e-4)
        assert same(rank["mean"], rank["whole"]["end"])
        assert same(rank["half"], rank["whole"]["evaluated"])
        assert "save_state() was called inside 'with" in rank["whole"]["refused"]
        assert sum(rank["whole"]["losses"][-4:]) < sum(rank["whole"]["losses"][:4])


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("rule_{name}")
def test_each_class_follows_the_rule_of_the_prefix(two: Results, name: str) -> None:
    first, second = results(two, f"rule_{name}")
    assert (first["own"] - second["own"]).norm() > 0.01
    for read in first["read"], second["read"], first["read alone"]:
        torch.testing.assert_close(read, first["mean"], rtol=0, atol=1e-7)
    assert same(first["read"], second["read"])
    for rank in first, second:
        assert not rank["own"][0].any()  # the script's mask
        assert not rank["read"][0].any()
        assert rank["rounds"] == 1


@needs("falls_back")
def test_a_script_that_trains_in_eval_mode_falls_back_on_identical_workers(two: Results) -> None:
    first, second = results(two, "falls_back")
    assert first[0] == second[0] == "quantized_gradients"
    assert same(first[1], second[1])


@needs("refused")
def test_a_script_whose_ranks_keep_writing_other_weights_is_refused(two: Results) -> None:
    for error in results(two, "refused"):
        assert "keeps changing the weights differently" in error


@pytest.mark.parametrize("name", FRAMEWORKS)
@needs("gossip")
def test_gossip_evaluates_and_saves_the_mean_and_resumes(two: Results, name: str) -> None:
    ranks = [rank[name] for rank in results(two, "gossip")]
    mean = torch.stack([rank["whole"]["weights"][HALF * ACCUMULATE] for rank in ranks]).mean(0)
    for rank in ranks:
        assert not torch.allclose(rank["whole"]["weights"][HALF * ACCUMULATE], mean)
        torch.testing.assert_close([rank["whole"]["evaluated"][0], rank["saved"]], [mean] * 2)
        assert_resumed(rank["again"], rank["whole"])


@needs("own_wrapper")
def test_a_lightning_module_may_wrap_its_optimizer_itself(two: Results) -> None:
    ranks = results(two, "own_wrapper")
    assert_local_sgd([rank["whole"] for rank in ranks], replica_size=1)
    for rank in ranks:
        assert_resumed(rank["again"], rank["whole"])


def test_lightning_takes_the_wrapper_for_an_optimizer() -> None:
    from lightning.fabric.utilities.types import Optimizable

    inner = torch.optim.SGD(torch.nn.Linear(2, 2).parameters())
    optimizer = ConsensusOptimizer(inner, local_sgd(2))
    assert isinstance(optimizer, Optimizable)
    optimizer.param_groups = []
    assert inner.param_groups == []


@needs("own_starts")
def test_without_broadcast_each_worker_starts_from_its_own_weights(two: Results) -> None:
    for rank, weights in enumerate(results(two, "own_starts")):
        assert same(weights, flat(mlp(rank)))


@needs("own_hook")
def test_a_communication_hook_is_refused_on_all_ranks(two: Results) -> None:
    for error in results(two, "own_hook"):
        assert "do not register own_hook.<locals>.summing" in error


SCRIPT = """
from datetime import timedelta
import torch
from consensus_opt import local_sgd
import accelerate

assert accelerate.Accelerator._prepare_deepspeed.__wrapped__  # importing the package is enough
from consensus_opt.integrations.accelerate import Accelerator

long = accelerate.InitProcessGroupKwargs(timeout=timedelta(hours=3))
accelerator = Accelerator(method=local_sgd(2), kwargs_handlers=[long])
model = torch.nn.Linear(2, 1)
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
assert optimizer.transport.timeout == 3 * 3600
optimizer.total_steps = 4
assert accelerator.consensus_optimizers[0].total_steps == 4
for _ in range(4):
    accelerator.backward(model(torch.full((3, 2), 1.0 + accelerator.process_index)).sum())
    optimizer.step()
told = accelerator.process_index, optimizer.rounds, *model.module.weight.flatten().tolist()
print(" ".join(["worker", *map(str, told)]) + "\\n", end="")  # one write: ranks' output mixes
"""


def test_accelerate_launch_starts_workers_on_cpus(tmp_path: Path) -> None:
    """Several processes on CPUs are started through mpirun, with a file of hosts."""
    hosts, script = tmp_path / "hosts", tmp_path / "script.py"
    hosts.write_text("localhost slots=2\n")
    script.write_text(SCRIPT)
    line = [sys.executable, "-m", "accelerate.commands.launch", "--cpu", "--num_processes=2"]
    line += ["--num_machines=1", f"--mpirun_hostfile={hosts}", "--main_process_ip=127.0.0.1"]
    line += [f"--main_process_port={launchers.free_port()}", str(script)]
    run = launchers.execute(line, 120, FRESH_RANK_0)
    assert run.status == 0, run.output
    told = sorted(re.findall(r"worker (\d) (\d) (\S+) (\S+)$", run.output, re.MULTILINE))
    assert [words[:2] for words in told] == [("0", "2"), ("1", "2")], run.output
    assert told[0][2:] == told[1][2:]


@needs("wrappers_around_wrappers")
def test_R098_R103_accelerate_around_the_wrapper_around_another_reaches_the_innermost(
    two: Results,
) -> None:
    for rank in results(two, "wrappers_around_wrappers"):
        torch.testing.assert_close(rank["moved"], torch.full((4,), 0.5 * 0.01))
        assert rank["lr"] == pytest.approx(0.05)
        assert rank["state"] == 2
        assert rank["same state"]
        assert rank["rounds"] == 1
        assert rank["twin"] == pytest.approx(0.05)


@needs("lightning")
def test_lightning_validates_the_mean_and_keeps_each_workers_own(two: Results) -> None:
    first, second = results(two, "lightning")
    for mine, other in zip(first["whole"]["validated"], second["whole"]["validated"], strict=True):
        assert same(mine[0], other[0])
    # Each rank has half of the images.
    halves = [rank["whole"]["validated"][1][1] for rank in (first, second)]
    assert sum(halves) / 2 == pytest.approx(first["half loss"], rel=1e-5)
    for rank in (first, second):
        whole = rank["whole"]
        assert (whole["clock"], whole["rounds"], whole["total_steps"]) == (STEPS, 2, STEPS)
        assert sum(whole["losses"][-4:]) < sum(whole["losses"][:4])
        assert sum(rank["bf16"]["losses"][-4:]) < sum(rank["bf16"]["losses"][:4])
    assert [place for place in first["files"] if "step=4" in place] == [
        "whole/step=4.ckpt",
        "whole/step=4.ckpt.workers/worker-0-of-2.pt",
        "whole/step=4.ckpt.workers/worker-1-of-2.pt",
    ]


@needs("lightning")
def test_lightning_leaves_each_worker_its_own_model_where_validation_breaks_off(
    two: Results,
) -> None:
    first, second = (rank["broken"] for rank in results(two, "lightning"))
    for rank in (first, second):
        assert same(rank["end"], rank["steps"][HALF])
    assert not same(first["end"], second["end"])


@needs("lightning")
def test_lightning_in_fp16_clips_and_an_overflow_skips_no_round(two: Results) -> None:
    first, second = (rank["fp16"] for rank in results(two, "lightning"))
    for rank in (first, second):
        assert (rank["clock"], rank["rounds"]) == (STEPS, 2)
        assert rank["losses"][-1] < rank["losses"][0]
    # Rank 1 overflowed in its third step, at whose end the workers met all the same.
    assert same(first["end"], second["end"])


ON_ONE_RANK = """
import torch
from consensus_opt.integrations.accelerate import Accelerator

for size in 8, "node", 0:
    accelerator = Accelerator(method="local_sgd(period=2)", consensus={"replica_size": size})
    model = torch.nn.Linear(2, 1)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters()))
    accelerator.backward(model(torch.ones(2)).sum())
    optimizer.step()
    optimizer.eval()
    assert (optimizer.transport.size, optimizer.clock) == (1, 1)
"""


def test_a_script_with_replica_size_runs_on_one_rank() -> None:
    assert re.search(r'is 0.*consensus=\{"replica_size": 8\}', error_of(ON_ONE_RANK))


@pytest.mark.parametrize(
    ("framework", "adapter"),
    [
        ("accelerate", "accelerate"),
        ("transformers", "huggingface"),
        ("lightning", "lightning"),
    ],
)
def test_without_the_framework_the_import_says_what_to_install(
    framework: str, adapter: str
) -> None:
    extra = "lightning" if framework == "lightning" else "huggingface"
    error = error_of(
        f"import sys; sys.modules[{framework!r}] = None\n"
        f"import consensus_opt.integrations.{adapter}"
    )
    assert f"pip install 'consensus-opt[{extra}]'" in error.replace("\n", " ")


def test_hugging_face_needs_no_deepspeed() -> None:
    program = (
        "import sys; sys.modules['deepspeed'] = None\n"
        "for name in [n for n in sys.modules if 'accelerate' in n]: del sys.modules[name]\n"
        "import consensus_opt.integrations.accelerate"
    )
    assert error_of(program) == "nothing"


@needs("other_saves")
def test_no_worker_resumes_from_its_file_of_an_earlier_save(two: Results) -> None:
    first, second = results(two, "other_saves")
    for rank in first, second:
        assert same(*rank["local steps"])
        assert same(*rank["quantized"])
        torch.testing.assert_close(rank["mixed"][0], rank["mean"][0])
        assert rank["warned"]
    for error in first["damaged"] + second["damaged"]:
        assert "worker-1-of-2.pt is damaged" in error


@needs("lightning_files")
def test_a_worker_that_cannot_write_its_file_fails_all_ranks_of_lightning(two: Results) -> None:
    for rank in results(two, "lightning_files"):
        assert re.search(r"ranks \[1\] could not write .*last.ckpt.workers", rank["full"])


@needs("lightning_files")
def test_lightning_keeps_the_mode_of_a_workers_file_and_names_a_cut_one(two: Results) -> None:
    for rank in results(two, "lightning_files"):
        assert rank["mode"] == 0o600
        assert "worker-1-of-2.pt is damaged" in rank["damaged"]
