"""benchmarks.papers: its data, its tuning and its tables, on a few images of noise."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from matplotlib.image import imread
from torch.nn.functional import pad

from benchmarks.common import cifar, store
from benchmarks.common.data import Split
from benchmarks.papers import __main__ as papers
from benchmarks.papers import report, training
from benchmarks.papers.comparisons import COMPARISONS, DDP, FIRST_PHASE, SECOND_PHASE
from tests.benchmarks.marks import long


@pytest.fixture
def few_images(monkeypatch: pytest.MonkeyPatch):
    """Each image is filled with its own number."""
    x, y = torch.arange(40.0).view(-1, 1, 1, 1).repeat(1, 3, 16, 16) / 40, torch.arange(40) % 10
    monkeypatch.setattr(cifar, "load", lambda: Split(x[:32], y[:32], x[32:], y[32:], 10))
    monkeypatch.setattr(cifar, "obstacle", lambda: None)
    monkeypatch.setattr(training, "VALIDATION", 8)
    for name, task in COMPARISONS.items():
        small = replace(task, workers=4, batch=2, images=16, epochs=4)
        monkeypatch.setitem(COMPARISONS, name, small)
    training.data.cache_clear()
    yield
    training.data.cache_clear()


def test_an_augmented_image_is_a_shifted_and_perhaps_mirrored_copy() -> None:
    image = torch.randn(3, 16, 16, generator=(generator := torch.Generator().manual_seed(0)))
    padded = pad(image, (2, 2, 2, 2))
    shifts = [padded[:, i : i + 16, j : j + 16] for i in range(5) for j in range(5)]
    allowed = torch.stack([*shifts, *(each.flip(-1) for each in shifts)]).flatten(1)
    found = training.augmented(image.repeat(1000, 1, 1, 1), generator).flatten(1)
    assert torch.equal(found.unique(dim=0), allowed.unique(dim=0))


@pytest.mark.usefixtures("few_images")
def test_no_training_sees_the_images_that_choose_its_rate() -> None:
    seen = [x[:, 0, 8, 8] for x, _ in training.batches(COMPARISONS["control"], 2, seed=1)]
    seen, validation = set(torch.cat(seen).tolist()), training.data()[1][0][:, 0, 8, 8].tolist()
    assert (len(seen), len(validation), seen & set(validation)) == (16, 8, set())


@pytest.mark.usefixtures("few_images")
@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n == "control" else long) for n in COMPARISONS]
)
def test_each_method_trains_and_control_acts_in_its_phase(name: str, tmp_path: Path) -> None:
    own = {"comparison": name, "seed": training.SEEDS[0], "lr": 0.01, "epochs": 4}
    runs = {each: training.train({**own, "method": each}) for each in COMPARISONS[name].methods}
    assert [each for each, run in runs.items() if not run["bytes"]] == []
    assert runs[DDP]["distance"] < 1e-5
    if name == "control":
        first, second = (
            [step for step, _, target in runs[each]["curve"] if target]
            for each in (FIRST_PHASE, SECOND_PHASE)
        )
        assert max(first) < min(second) <= max(second) <= 6
        report.draw([*runs.values()], tmp_path / "distance.png")
        assert imread(tmp_path / "distance.png").std() > 0.05


@pytest.mark.usefixtures("few_images")
def test_tuning_encloses_each_best_rate_and_a_stopped_study_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    best = {DDP: 0.1, "local SGD": 0.2, "QSR": 0.4, "DPPF": 0.8, "DPPF, streamed": 0.8}
    best |= {"local SGD, at DDP's rate": 0.1, "DPPF, at DDP's rate": 0.1}

    def by_a_known_law(run: store.Run) -> store.Run:
        found = 90 - abs(run["lr"] - best[run["method"]]) + (run["method"] == "DPPF")
        figures = {"validation": found, "test": found + run["seed"], "train": 99, "distance": 0}
        return {**run, **figures, "bytes": 1}

    monkeypatch.setattr(papers, "train", by_a_known_law)
    line = [f"--json={(file := tmp_path / 'papers.json')}", "--comparisons=dppf_resnet"]
    papers.main(line)
    runs = store.read(file)
    tried = [run["lr"] for run in store.select(runs, method="DPPF", seed=training.TUNING_SEED)]
    assert tried == [0.2, 0.4, 0.8, 1.6]
    assert len(store.select(runs, method=DDP, seed=training.TUNING_SEED)) == 4
    assert {run["method"]: run["lr"] for run in runs[-3 * len(best) :]} == best
    assert "| DPPF | 93.0 ± 1.0 | 1.0 ± 0.0 |" in capsys.readouterr().out
    store.write(file, runs[:-4])
    papers.main(line)
    assert store.read(file) == runs


def test_missing_images_are_named_before_any_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("CIFAR10", raising=False)
    with pytest.raises(SystemExit):
        papers.main([])
    assert "set CIFAR10 to" in capsys.readouterr().err
