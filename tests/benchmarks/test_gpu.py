"""benchmarks.gpu: its checks run over gloo, and a node without a GPU is told so."""

import json
import os
import warnings
from pathlib import Path

import pytest
import torch

from benchmarks import network
from benchmarks.gpu import __main__ as gpu
from benchmarks.gpu import launcher_steps, links, losses, models, stacked, text
from benchmarks.gpu.paced import Paced, batch_for
from benchmarks.train.launch import choose_gpu
from tests.support.preload import FRESH
from tests.support.thoroughness import long


@long
def test_the_recommended_method_is_checked_without_a_gpu_through_the_same_code(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(gpu, "LIMIT", 300.0)
    file = tmp_path / "gpu.json"
    assert gpu.main(["--device=cpu", f"--json={file}", "--ranks=2", "--checks", "verify"]) == 0
    rows = json.loads(file.read_text())["verify"]["rows"]
    for name in "quantized gradients", "streaming", "gossip":
        assert any(row.startswith(f"passed   DDP: {name}") for row in rows), rows


def test_verify_comes_first_and_the_timings_last(monkeypatch: pytest.MonkeyPatch) -> None:
    order: list[str] = []
    monkeypatch.setattr(gpu, "check", lambda name, *_: order.append(name) or {"failed": "why"})
    assert gpu.main(["--device=cpu"]) == 1
    timings = [*gpu.STEP_COSTS, *gpu.TIMINGS]
    assert order[0] == "verify"
    assert order[-len(timings) :] == timings
    order.clear()
    gpu.main(["--device=cpu", "--checks", "verify", "cost"])
    assert order == ["verify", "cost"]


@long
@pytest.mark.parametrize(
    ("name", "ranks", "key"),
    [
        ("plain", 2, "ResNet-50"),
        ("dead_rank", 2, "message"),
        ("elastic", 4, "nodes"),
        ("waits", 2, "left out"),
        ("overlap", 2, "times local steps"),
        ("cost", 2, "controlled_streaming(), waiting"),
        ("ddp", 2, "accuracy"),
        pytest.param("horovod", 2, "accuracy", marks=pytest.mark.horovod),
        pytest.param("mpi", 2, "accuracy", marks=pytest.mark.mpi),
    ],
)
def test_the_other_checks_pass_without_a_gpu(name: str, ranks: int, key: str) -> None:
    found = gpu.check(name, "cpu", ranks, timeout=500)
    assert key in found, found


@long
@pytest.mark.parametrize(
    "launcher",
    [
        "torchrun",
        pytest.param("deepspeed", marks=pytest.mark.deepspeed),
        pytest.param("horovodrun", marks=pytest.mark.horovod),
        pytest.param("mpirun", marks=pytest.mark.mpi),
    ],
)
def test_the_recommended_lines_are_timed_under_each_launcher(
    launcher: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(gpu, "LIMIT", 300.0)
    ranks = 2 if launcher == "deepspeed" else 4  # its ranks take longest to start
    status = gpu.main(["--device=cpu", f"--ranks={ranks}", "--checks", launcher])
    shown = capsys.readouterr().out
    assert status == 0, shown
    assert all(f'"{name}": ' in shown for name in launcher_steps.METHODS)
    assert shown.splitlines()[-1].startswith(f"| {launcher} | ViT-B | 2 x {ranks // 2} | plain | ")


def test_the_table_divides_by_the_step_without_a_network() -> None:
    names = launcher_steps.ALONE, "fp32", *launcher_steps.METHODS
    timed = dict(zip(names, (0.1, 0.5, 0.12, 0.11), strict=True))
    timed |= {"workers": "2 x 8", "kernels": True}
    results = {
        "a": {"ViT-B": timed | {"fp16": 0.4}},
        "b": {"ViT-B": timed | {"kernels": False}},
        "c": {"failed": "why"},
    }
    assert launcher_steps.table(results).replace(" ViT-B | 2 x 8 |", "").splitlines()[2:] == [
        "| a | fused | 100.0 ms | 5.00 | 4.00 | 1.20 | 1.10 |",
        "| b | plain | 100.0 ms | 5.00 |  | 1.20 | 1.10 |",
        "| c | failed |" + 7 * "  |",
    ]


def test_the_timed_models_have_their_usual_sizes() -> None:
    with torch.device("meta"):
        made = [task.model() for task in models.TASKS.values()] + [text.SIZES["cuda"].model(0)]
    millions = [round(sum(p.numel() for p in each.parameters()) / 1e6, 1) for each in made]
    assert millions == [25.6, 86.6, 124.5, 1315.8, 25.7]


def test_a_stacked_worker_has_the_gradient_of_its_part_of_the_batch() -> None:
    size = text.SIZES["cpu"]
    alone, together = size.model(0), size.model(0)
    stacked.stack(together, 2)
    batch = torch.randint(256, (4, size.context + 1))
    text.loss_on(alone, batch[2:]).backward()
    (2 * text.loss_on(together, batch)).backward()
    for own, of_both in zip(alone.parameters(), together.parameters(), strict=True):
        torch.testing.assert_close(of_both.grad[1], own.grad)


def test_sparse_loco_sends_the_largest_moves_and_pays_for_their_places() -> None:
    weights = torch.zeros(2, 64, 64)
    workers = stacked.SparseLoCo([weights], period=2, density=1 / 4096, rate=0.5)
    weights[0, 1, 2], weights[0, 3, 4], weights[1, 5, 6] = 4.0, 1.0, -2.0
    workers.after_step(steps_left=1)
    assert workers.bytes_sent == 0
    workers.after_step(steps_left=0)
    assert weights[:, [1, 3, 5], [2, 4, 6]].tolist() == [[2.0, 0.0, -1.0]] * 2
    assert workers.bytes_sent == (12 + 2) / 8


@long
def test_a_study_adds_its_table_to_the_stored_results(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = f"--json={tmp_path / 'gpu.json'}"
    for name in "steps", "losses":
        assert gpu.main(["--device=cpu", file, "--checks", name]) == 0
    capsys.readouterr()
    assert gpu.main([file, "--tables"]) == 0
    shown = capsys.readouterr().out
    assert "| GPT-2 | `low_rank_gradients(share=1/4)` |" in shown
    assert "| `low_rank_gradients()` | 8 |" in shown


@long
def test_simulated_workers_end_at_the_loss_of_the_unedited_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if obstacle := network.obstacle():
        pytest.skip(obstacle)
    for name, value in FRESH.items():  # the job starts itself anew in a network of its own
        monkeypatch.setenv(name, value)
    job = links.run(links.Job("low_rank_gradients", 100), "cpu")
    simulated = losses.train(losses.Run("`low_rank_gradients()`", 2), torch.device("cpu"))
    assert job["loss"] == pytest.approx(simulated["loss"], abs=0.01)
    assert "| 100 Mbit/s | `low_rank_gradients` |" in links.table({"jobs": [job]})


def test_a_paced_model_has_a_gradient_for_each_tensor() -> None:
    cpu = torch.device("cpu")
    model = Paced([(3, 2), (5,)], batch_for(1e-4, cpu, trial=2), cpu)
    model().backward()
    assert [p.grad.count_nonzero() for p in model.parameters()] == [6, 5]


def test_a_check_out_of_time_is_reported_and_the_others_go_on(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(gpu, "LIMIT", 1.0)
    file = tmp_path / "gpu.json"
    assert gpu.main(["--device=cpu", f"--json={file}", "--checks", "verify", "cost"]) == 1
    found = json.loads(file.read_text())
    for name, seconds in ("verify", 2), ("cost", 1):
        assert f"not done within {seconds} s" in found[name]["failed"]


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_without_a_gpu_nothing_is_written(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert gpu.main([f"--json={tmp_path / 'gpu.json'}"]) == 0
    assert "no GPU" in capsys.readouterr().out
    assert not list(tmp_path.iterdir())


@long
@pytest.mark.parametrize(
    "name",
    [
        "verify",
        pytest.param("verify_horovod", marks=pytest.mark.horovod),
        pytest.param("verify_mpi", marks=pytest.mark.mpi),
    ],
)
def test_replicas_with_a_round_in_flight_train_as_stacked_workers(name: str) -> None:
    found = gpu.check(name, "cpu", 4, timeout=500)
    assert "failed" not in found, found
    assert any(row.startswith("passed") and "several ranks" in row for row in found["rows"])


def test_the_notice_of_the_debug_mode_is_no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    def step() -> None:
        warnings.warn("does not yet detect all synchronizing operations", stacklevel=1)
        warnings.warn("called a synchronizing CUDA operation", stacklevel=1)

    monkeypatch.setattr(torch.cuda, "set_sync_debug_mode", lambda _: None)
    assert gpu.synchronizations(step) == 1


@pytest.mark.parametrize(
    "name", ["LOCAL_RANK", "HOROVOD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "SLURM_LOCALID"]
)
def test_each_launcher_gives_a_rank_its_gpu(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", {"SLURM_LOCALID": "0", name: "3"})
        patch.setattr(torch.cuda, "device_count", lambda: 4)
        patch.setattr(torch.cuda, "set_device", lambda _: None)
        assert choose_gpu() == 3
