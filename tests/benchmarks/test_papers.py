"""benchmarks.papers: its data, its tuning and its tables, on a few images of noise."""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from matplotlib.image import imread
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, pad

from benchmarks.common import cifar, store
from benchmarks.common.data import Split
from benchmarks.common.store import Run
from benchmarks.common.unscaled import without_column_scales
from benchmarks.papers import __main__ as papers
from benchmarks.papers import report, training
from benchmarks.papers.comparisons import (
    AS_IN_PAPER,
    COMPARISONS,
    DDP,
    FIRST_PHASE,
    OURS,
    QUANTIZED,
    SECOND_PHASE,
    TUNED_DDP,
    TUNED_DPPF,
)
from benchmarks.papers.tuning import TUNING_SEED
from benchmarks.papers.workers import DataParallel, Quantized
from consensus_opt import ConsensusOptimizer, quantized_gradients
from tests.support.harness import run_ranks
from tests.support.problems import flat
from tests.support.thoroughness import long

KEPT = Path(papers.__file__).parents[1] / "results" / "papers.json"
SMALL = {"seed": 1, "lr": 0.01, "decay": 1e-3, "images": 16, "epochs": 4, "radius": 0.1}


def small_model() -> nn.Module:
    layers = nn.Conv2d(3, 8, 4, 4), nn.BatchNorm2d(8), nn.Tanh(), nn.AdaptiveAvgPool2d(1)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(8, 10))


@pytest.fixture
def few_images(monkeypatch: pytest.MonkeyPatch):
    """Each image is filled with its own number."""
    x, y = torch.arange(40.0).view(-1, 1, 1, 1).repeat(1, 3, 16, 16) / 40, torch.arange(40) % 10
    monkeypatch.setattr(cifar, "load", lambda _: Split(x[:32], y[:32], x[32:], y[32:], 10))
    for name, task in COMPARISONS.items():
        small = replace(task, workers=4, batch=2, held_out=min(8, task.held_out))
        monkeypatch.setitem(COMPARISONS, name, small)
    training.data.cache_clear()
    yield
    training.data.cache_clear()


@pytest.fixture
def study(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[Run]]:
    """Runs the command with a known law in place of training, and returns the file's runs."""
    monkeypatch.setattr(cifar, "obstacle", lambda: None)

    def run(law: Callable[[Run], Run], *arguments: str) -> list[Run]:
        usual = {"train": 99, "test": 90, "validation": 90, "distance": 0, "norm": 10, "bytes": 1}
        monkeypatch.setattr(papers, "train", lambda run, _: run | usual | law(run))
        papers.main([f"--json={tmp_path / 'papers.json'}", *arguments])
        return store.read(tmp_path / "papers.json")

    return run


def test_an_augmented_image_is_a_shifted_and_perhaps_mirrored_copy() -> None:
    image = torch.randn(3, 16, 16, generator=(generator := torch.Generator().manual_seed(0)))
    padded = pad(image, (2, 2, 2, 2))
    shifts = [padded[:, i : i + 16, j : j + 16] for i in range(5) for j in range(5)]
    allowed = torch.stack([*shifts, *(each.flip(-1) for each in shifts)]).flatten(1)
    found = training.augmented(image.repeat(1000, 1, 1, 1), generator).flatten(1)
    assert torch.equal(found.unique(dim=0), allowed.unique(dim=0))


def test_the_resnet_20_has_its_known_size() -> None:
    assert len(flat(COMPARISONS["resnet20"].model())) == 269_722


@pytest.mark.usefixtures("few_images")
def test_no_training_sees_the_images_that_choose_its_rate() -> None:
    seen = [x[:, 0, 8, 8] for x, _ in training.batches(COMPARISONS["control"], SMALL)]
    seen, validation = (
        set(torch.cat(seen).tolist()),
        training.data(16, 8)[1][0][:, 0, 8, 8].tolist(),
    )
    assert (len(seen), len(validation), seen & set(validation)) == (16, 8, set())


@pytest.mark.usefixtures("few_images")
@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n == "control" else long) for n in COMPARISONS]
)
def test_each_method_trains_and_control_acts_in_its_phase(name: str, tmp_path: Path) -> None:
    own, methods = SMALL | {"comparison": name}, COMPARISONS[name].methods
    runs = {each: training.train(own | {"method": each}, tmp_path) for each in methods}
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
@pytest.mark.parametrize(
    ("name", "method"),
    [
        ("control", FIRST_PHASE),
        ("fitted_vit", "the same, streamed"),
        ("fitted_resnet", "QSR"),
        ("fitted_resnet", "dppf()"),
        ("resnet20", OURS),
        ("resnet20", QUANTIZED),
    ],
)
def test_a_run_that_was_stopped_goes_on_as_if_it_had_not_been(
    name: str, method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(COMPARISONS, name, replace(COMPARISONS[name], model=small_model))
    monkeypatch.setattr(training, "_short", lambda value: value)
    run = SMALL | {"comparison": name, "method": method, "epochs": 6}
    expected, step, taken = training.train(run, tmp_path), training.Workers.step, []

    def stopped_once(workers: training.Workers, *batch: Tensor) -> Tensor:
        taken.append(workers)
        if len(taken) == 6:
            raise KeyboardInterrupt
        return step(workers, *batch)

    monkeypatch.setattr(training.Workers, "step", stopped_once)
    monkeypatch.setattr(training, "CHECKPOINT_SECONDS", 0)
    with pytest.raises(KeyboardInterrupt):
        training.train(run, tmp_path)
    assert training.train(run, tmp_path) == expected
    assert (len(taken), list(tmp_path.iterdir())) == (13, [])


def start() -> tuple[nn.Module, Tensor, Tensor]:
    """Return a model, and images and labels for 6 steps of 2 ranks."""
    torch.manual_seed(0)
    return small_model(), torch.randn(6, 2, 5, 3, 16, 16), torch.randint(10, (6, 2, 5))


def under_ddp(rank: int) -> list[Any]:
    found = []
    for method in DDP, QUANTIZED:
        model, x, y = start()
        network = nn.parallel.DistributedDataParallel(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        if method == QUANTIZED:
            optimizer = ConsensusOptimizer(optimizer, quantized_gradients(), model=network)
        for images, labels in zip(x[:, rank], y[:, rank], strict=True):
            optimizer.zero_grad()
            with without_column_scales():
                cross_entropy(network(images), labels).backward()
            optimizer.step()
        found.append(flat(model))
    return found


def test_identical_workers_on_one_model_train_as_on_real_ranks() -> None:
    expected, _ = run_ranks(2, under_ddp)
    (model, x, y), optimizer = start(), partial(torch.optim.SGD, lr=0.5)
    simulated = (
        DataParallel(model, 2, optimizer),
        Quantized(model, 2, optimizer, quantized_gradients()),
    )
    for workers, weights in zip(simulated, expected, strict=True):
        for images, labels in zip(x, y, strict=True):
            workers.step(images.flatten(0, 1)[None], labels.flatten()[None])
        torch.testing.assert_close(workers.flat.detach()[0], weights, rtol=0, atol=1e-4)
    assert (expected[0] - expected[1]).abs().max() > 0.001


def test_tuning_encloses_each_best_rate_and_a_stopped_study_resumes(
    study: Callable[..., list[Run]], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    best = {DDP: 0.1, "local SGD": 0.2, "DPPF": 0.8, "DPPF, streamed": 0.8}
    best |= {"QSR, coefficient 2 x the rate": 0.4}
    best |= {"local SGD, at DDP's rate": 0.1, "DPPF, at DDP's rate": 0.1}

    def law(run: Run) -> Run:
        found = 90 - abs(run["lr"] - best[run["method"]]) + (run["method"] == "DPPF")
        return {"validation": found, "test": found + run["seed"]}

    runs = study(law, "--comparisons=dppf_resnet")
    tried = [run["lr"] for run in store.select(runs, method="DPPF", seed=TUNING_SEED)]
    assert tried == [0.2, 0.4, 0.8, 1.6]
    assert len(store.select(runs, method=DDP, seed=TUNING_SEED)) == 4
    assert {run["method"]: run["lr"] for run in runs[-3 * len(best) :]} == best
    assert "| DPPF | 93.0 ± 1.0 | 1.0 ± 0.0 |" in capsys.readouterr().out
    store.write(tmp_path / "papers.json", runs[:-4])
    assert study(law, "--comparisons=dppf_resnet") == runs


def test_ddp_and_dppf_get_equally_many_tries_on_images_that_ddp_fits(
    study: Callable[..., list[Run]], capsys: pytest.CaptureFixture[str]
) -> None:
    fitted = COMPARISONS["fitted_resnet"].sizes[1][0]

    def law(run: Run) -> Run:
        best_decay = 0.002 if "share" in run else 0.005
        found = 70 - abs(math.log(run["decay"] / best_decay)) - abs(run.get("share", 0.1) - 0.1)
        fits = 99.5 if run["images"] <= fitted else 98
        return {"validation": found, "test": -found, "train": fits, "norm": 0.04 / run["decay"]}

    too_large, *runs = study(law, "--comparisons=fitted_resnet")
    assert (too_large["train"], {run["images"] for run in runs}) == (98, {fitted})
    tries = [run["method"] for run in store.select(runs, seed=TUNING_SEED)]
    assert sorted(tries) == [DDP] * 8 + [TUNED_DPPF] * 8
    (ddp,), (dppf,) = (store.select(runs, method=each, seed=3) for each in (TUNED_DDP, TUNED_DPPF))
    assert (ddp["decay"], dppf["decay"], dppf["radius"]) == pytest.approx((0.0056, 0.002, 2.0))
    reported = [run["method"] for run in runs[len(tries) :]]
    assert set(reported[:12]) == {DDP, AS_IN_PAPER, TUNED_DDP, TUNED_DPPF}
    assert sorted(reported) == sorted(3 * [*COMPARISONS["fitted_resnet"].methods])
    assert "| DPPF | 0.002 | 0.1 | 0.00 | 20.0 | 99.5 | 70.0 |" in capsys.readouterr().out


def test_the_kept_runs_are_those_that_the_study_would_make(
    study: Callable[..., list[Run]], tmp_path: Path
) -> None:
    store.write(tmp_path / "papers.json", kept := store.read(KEPT))
    assert study(lambda _: {}) == kept


def test_missing_images_are_named_before_any_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("CIFAR10", raising=False)
    with pytest.raises(SystemExit):
        papers.main([])
    assert "set CIFAR10 to" in capsys.readouterr().err
