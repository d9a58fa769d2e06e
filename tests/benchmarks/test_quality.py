"""Stacked workers train as single ones do, and the tables say what the runs hold."""

import copy
import logging
import re
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from pytorch_optimizer import LARS
from torch import nn, optim

from benchmarks.common import cifar, store
from benchmarks.common.launchers import ROOT
from benchmarks.common.store import Run
from benchmarks.quality import __main__ as quality
from benchmarks.quality import data, models, rows, runs, tables
from benchmarks.quality.optimizers import Adafactor, InTurn, Lamb, Muon
from benchmarks.quality.rows import Row
from benchmarks.quality.runs import DDP, LINE
from benchmarks.quality.tasks import TASKS
from benchmarks.quality.training import Inner, Single, Stacked, Training, constant, fit

KEPT = ROOT / "benchmarks" / "results" / "quality.json"
X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
SAMPLES = data.Samples(*[(X, X.argmax(1))] * 2)
TOY = Training(
    model=lambda: nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4)),
    draw=partial(data.draw, lambda: SAMPLES),
    held_out=lambda: SAMPLES.held_out,
    optimizers=[Inner(optim.SGD, 0.5)],
    steps=6,
    batch=16,
)


@pytest.mark.parametrize(
    ("stacked", "single", "shapes", "tolerance"),
    [
        (partial(Muon, stacked=True), getattr(optim, "Muon", None), [(6, 16), (16, 6)], 0.01),
        (partial(Adafactor, stacked=True), optim.Adafactor, [(6, 16), (5,)], 1e-5),
        (partial(Lamb, stacked=True), Lamb, [(6, 16), (5,)], 1e-5),
        (partial(InTurn, LARS), LARS, [(6, 16), (5,)], 1e-5),
    ],
    ids=["Muon, which torch computes in bf16", "Adafactor", "LAMB", "LARS"],
)
def test_an_optimizer_treats_each_stacked_worker_as_a_single_one(
    stacked: Callable, single: Callable, shapes: list, tolerance: float
) -> None:
    torch.manual_seed(0)
    together = [nn.Parameter(torch.randn(3, *shape)) for shape in shapes]
    apart = [[nn.Parameter(row.clone()) for row in each.detach()] for each in together]
    optimizers = stacked(together, lr=0.2), single([p for each in apart for p in each], lr=0.2)
    for rate in 0.1, 0.05, 0.1:
        for each, own in zip(together, apart, strict=True):
            for m, parameter in enumerate(own):
                parameter.grad = torch.randn_like(parameter) * 10**m
            each.grad = torch.stack([parameter.grad for parameter in own])
        for optimizer in optimizers:
            optimizer.param_groups[0]["lr"] = rate
            optimizer.step()
    for each, own in zip(together, apart, strict=True):
        torch.testing.assert_close(each, torch.stack(own), atol=tolerance, rtol=0)


def test_lamb_moves_a_tensor_by_a_share_of_its_norm_and_zeros_as_adam_does() -> None:
    weight, bias = nn.Parameter(torch.tensor([3.0, 4.0])), nn.Parameter(torch.zeros(2))
    weight.grad, bias.grad = torch.tensor([7.0, 0.0]), torch.tensor([2.0, -9.0])
    Lamb([weight, bias], lr=0.1).step()
    assert [*weight.tolist(), *bias.tolist()] == pytest.approx([2.5, 4, -0.1, 0.1], abs=1e-5)


@pytest.mark.parametrize("in_turn", [False, True])
def test_each_stacked_worker_has_the_clipped_gradient_of_its_batch(in_turn: bool) -> None:
    torch.manual_seed(0)
    training, model = replace(TOY, clip=0.7, in_turn=in_turn), TOY.model()
    workers, alone = Stacked(training, model, 4), Single(training, copy.deepcopy(model))
    x, y = next(training.batches(0, 4))
    workers.backward(x, y)
    for m in range(4):
        alone.backward(x.chunk(4)[m], y.chunk(4)[m])
        for name, parameter in alone.parameters.items():
            torch.testing.assert_close(workers.parameters[name].grad[m], parameter.grad)


def test_the_mean_of_the_gradients_trains_as_the_whole_batch_does() -> None:
    training, model = replace(TOY, ema=0.5), TOY.model()
    both = Single(training, copy.deepcopy(model)), Stacked(training, model, 4, as_ddp=True)
    for workers in both:
        list(fit(workers, workers.optimizers(), training.batches(0, 4)))
    torch.testing.assert_close(*(workers.result().state_dict() for workers in both))


def test_with_sorted_data_each_worker_draws_from_its_slice() -> None:
    numbers = data.Samples(*[(torch.arange(40), torch.arange(40))] * 2)
    training = replace(TOY, draw=partial(data.draw, lambda: numbers), is_sorted=True)
    for x, _ in training.batches(0, 4):
        assert (x // 10).tolist() == [0] * 4 + [1] * 4 + [2] * 4 + [3] * 4


def test_muon_has_the_matrices_of_the_layers_and_adamw_all_else() -> None:
    workers = Single(TASKS["muon"], models.TinyGPT())
    muon, adamw = (set(each.param_groups[0]["params"]) for each in workers.optimizers())
    assert len(muon) == 8
    assert adamw == set(workers.parameters.values()) - muon


def test_lora_starts_as_the_frozen_model() -> None:
    model, text = models.TinyGPT(), torch.randint(128, (2, 16))
    before = model(text)
    assert torch.equal(models.add_lora(model)(text), before)
    assert sum(each.requires_grad for each in model.parameters()) == 16


def test_a_warning_is_kept_once_with_its_step() -> None:
    with runs.Warnings().listening() as heard:
        for heard.step in 3, 4:
            warnings.warn(f"{heard.step} times the target", stacklevel=1)
        logging.getLogger("consensus_opt").info("no warning")
        logging.getLogger("consensus_opt").warning("late")
    assert heard.found == [{"step": 3, "text": "3 times the target"}, {"step": 4, "text": "late"}]


def test_two_optimizers_wait_in_one_step_and_each_counts_its_exchanges() -> None:
    rounds = [(1, True, 1), (1, True, 2), (2, False, 1), (3, True, 1)]
    records = [SimpleNamespace(step=s, is_awaited=w, exchanges=n) for s, w, n in rounds]
    assert runs.waiting(records, 4) == {"waits": 0.5, "exchanges": 1.33}


@pytest.mark.parametrize("method", [DDP, LINE])
def test_a_run_that_diverges_has_no_loss(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    broken = replace(TOY, loss=lambda outputs, _: outputs.sum() * torch.nan, decay=constant)
    monkeypatch.setitem(TASKS, "adamw", broken)
    assert runs.train("adamw", 2, method, 0)["loss"] is None


def run(task: str, workers: int, method: str, seed: int, **found: object) -> Run:
    own = {"loss": 1.0, "bytes": 0.02, "waits": 0.0, "exchanges": 0.0, "warnings": []}
    return {"task": task, "workers": workers, "method": method, "seed": seed, **own, **found}


def test_ddp_runs_once_unless_the_workers_change_its_model() -> None:
    wanted = [Row(task, n) for task in ("adamw", "resnet", "cnn-sgd-sorted") for n in (2, 8)]
    assert [call[1] for call in rows.missing([], wanted, [3]) if call[2] == DDP] == [1, 2, 8, 2, 8]


def test_a_simulated_run_does_not_stand_for_one_on_real_ranks() -> None:
    kept, wanted = [run("muon", 1, DDP, 3), run("muon", 2, LINE, 3)], [Row("muon", 2)]
    assert rows.missing(kept, wanted, [3]) == []
    assert rows.missing(kept, wanted, [3], real=True) == [("muon", 2, LINE, 3)]


def test_the_tables_compare_each_seed_with_ddps() -> None:
    own = {"bytes": 0.01, "waits": 0.5, "exchanges": 2.0}
    kept = [run("resnet", 8, DDP, seed, loss=seed, accuracy=60) for seed in (0, 3, 4)] + [
        run("resnet", 8, LINE, 0, loss=9, accuracy=10, **own),
        run("resnet", 8, LINE, 3, loss=3.1, accuracy=59.8, **own),
        run("resnet", 8, LINE, 4, loss=4.3, accuracy=59.6, **own),
        run("adamw", 1, DDP, 3),
        run("adamw", 8, LINE, 3, loss=1.01),
        run("adamw", 32, LINE, 3, loss=None),
    ]
    printed = tables.defaults(kept)
    expected = [
        "| resnet | 8 | not run | 0.200 ± 0.141; -0.3 ± 0.1 points (2) | 1/100; 50%, 2.0 exchanges",
        "| muon | 8 | not run | not run |  |",
        "| adamw | 8 | not run | 0.010 (1) | 1/50; 0% |",
        "| adamw | 32 | not run | diverged (1) |  |",
    ]
    assert [each for each in expected if each not in printed] == []


def test_the_command_makes_each_run_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(TASKS, "language-model", replace(TASKS["muon"], steps=4))
    monkeypatch.setattr(rows, "ROWS", [Row("language-model", 2)])
    monkeypatch.setattr(rows, "QUANTIZED_ROWS", [])
    monkeypatch.setattr(rows, "LOW_RANK_ROWS", [])
    file = tmp_path / "runs.json"
    arguments = [f"--json={file}", "--tasks=language-model", "--workers=2", "--seeds=3"]
    quality.main([*arguments, "--methods=local_sgd(2)"])
    made, printed = store.read(file), capsys.readouterr().out
    assert [each["method"] for each in made] == [DDP, LINE, "local_sgd(2)"]
    assert re.search(r"\| language-model \| 2 \| `local_sgd\(2\)` \| \S+ \| 0.50; ", printed)
    quality.main(arguments)
    assert store.read(file) == made
    assert printed.endswith(capsys.readouterr().out)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--tasks=adamw", "--workers=3"], "write a divisor of 64"),
        (["--methods=absent()"], "write one such as"),
        (["--tasks=lion"], "leave lion out of --tasks"),
    ],
)
def test_a_wrong_option_says_what_to_write(
    arguments: list[str],
    message: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.delenv(cifar.VARIABLE, raising=False)
    with pytest.raises(SystemExit):
        quality.parse(arguments)
    assert message in capsys.readouterr().err
