"""The benchmark of valleys: its tasks, its choice of learning rates, and its resuming."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from benchmarks.common import store
from benchmarks.common.data import load
from benchmarks.common.simulated import Trainer, images
from benchmarks.flatness import __main__ as flatness
from benchmarks.methods import runs as methods
from benchmarks.valley import __main__ as valley
from benchmarks.valley import runs as valley_runs
from benchmarks.valley.report import best_rate
from benchmarks.valley.runs import RULES, Task
from consensus_opt import local_sgd

SHORT = Task(epochs=1)


@pytest.fixture
def few_images(monkeypatch: pytest.MonkeyPatch) -> None:
    split = load("digits", limit=360)
    monkeypatch.setattr(valley_runs, "images", lambda _: split)


def test_wrong_labels_are_in_training_and_not_in_the_test() -> None:
    clean, noisy = images("digits"), valley_runs.redraw(images("digits"), 0.2, seed=3)
    wrong = (clean.train_y != noisy.train_y).float().mean().item()
    assert wrong == pytest.approx(0.2 * 0.9, abs=0.03)  # a tenth of those drawn are right
    assert torch.equal(clean.test_y, noisy.test_y)


def test_sam_takes_gradients_above_where_the_workers_are() -> None:
    """For x^2 / 2 the gradient at x + rho g / |g| is x + rho x / |x|."""
    model = torch.nn.Linear(3, 1, bias=False)
    rows = torch.randn(2, 3)
    simulation = Trainer(
        model, 2, local_sgd(1), total_steps=1, loss=lambda out, _: (out**2).sum() / 2
    )
    simulation.rho = 0.3
    x = torch.eye(3).expand(2, 3, 3)
    gradient, _ = simulation.gradients(rows, x, x[..., :1])
    torch.testing.assert_close(gradient, rows + 0.3 * rows / rows.norm(dim=1, keepdim=True))


@pytest.mark.parametrize("name", RULES)
def test_each_method_makes_rounds(name: str) -> None:
    task = replace(SHORT, workers=2, batch=16, period=2)
    simulation, split, _ = valley_runs.build(task, name, 0.03, 0)
    assert simulation.n == (1 if RULES[name].together else 2)
    simulation.fit([(split.train_x[:32], split.train_y[:32])] * 2 * task.period)
    assert simulation.flat.isfinite().all()


@pytest.mark.usefixtures("few_images")
def test_trainings_side_by_side_are_those_alone() -> None:
    short = replace(SHORT, model="vit")
    keys = [(short, "DPPF", 0.01, 0), (replace(short, redrawn=0.0), "DPPF", 0.01, 1)]
    alone = [run for key in keys for run in valley_runs.train(key)]
    for run, other in zip(valley_runs.train(*keys), alone, strict=True):
        assert run | {"seconds": 0} == other | {"seconds": 0}


def test_a_measurement_goes_on_where_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    short = replace(SHORT, model="vit", epochs=2)
    monkeypatch.setattr(valley, "EVIDENCE", [(short, ("sync", "DPPF"), (0.00001, 0.01))])
    file = tmp_path / "valley.json"
    assert valley.main([f"--json={file}", "--seeds=1"]) == 0
    runs = store.read(file)
    assert len(runs) == 4
    assert best_rate(runs) == 0.01
    assert file.with_suffix(".png").exists()

    def fail(*_: Any) -> None:
        raise AssertionError("made once more")

    monkeypatch.setattr(valley, "train", fail)
    assert valley.main([f"--json={file}", "--seeds=1"]) == 0
    assert valley.main([f"--json={file}", "--kept"]) == 0
    assert "DPPF" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        valley.main([f"--json={tmp_path / 'none.json'}", "--kept"])
    assert "holds none" in capsys.readouterr().err


@pytest.mark.usefixtures("few_images")
def test_a_model_is_measured_and_compared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tasks = [(name, 0.03, 5e-4, replace(SHORT, width=8)) for name in ("sync", "local SGD", "DPPF")]
    monkeypatch.setattr(flatness, "MODELS", tasks)
    monkeypatch.setattr("benchmarks.flatness.runs.MODELS", tasks)
    monkeypatch.setattr(flatness, "DRAWS", 20)
    assert flatness.main([f"--json={tmp_path / 'flat.json'}"]) == 0
    runs = store.read(tmp_path / "flat.json")
    assert [run["method"] for run in runs] == ["sync", "local SGD", "DPPF"]
    assert all(run[name] > 0 for run in runs for name in flatness.MEASURES)


def test_dppf_harms_no_model_that_has_a_large_learning_rate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(methods, "LR", 0.2)  # where local SGD reaches 92 to 98 %
    assert methods.train("dppf(period=4, radius=5.0)", "wrong labels", seed=0)["accuracy"] > 0.9
