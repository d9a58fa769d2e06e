"""benchmarks.columns: its two studies in small, and its page."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from benchmarks.columns import __main__ as columns
from benchmarks.columns import units, updates
from benchmarks.common.launchers import ROOT
from benchmarks.common.store import select
from benchmarks.common.unscaled import WITHOUT_COLUMNS
from benchmarks.quality.runs import DDP, FOUR_BITS


def test_a_wide_layer_with_units_up_to_1000_needs_column_scales() -> None:
    name, methods = "256 inputs, units up to 1,000", (DDP, FOUR_BITS, WITHOUT_COLUMNS)
    ddp, default, without = (units.train(name, each, seed=0)["loss"] for each in methods)
    assert default < 1.05 * ddp
    assert without > 1.5 * ddp


def test_each_variant_changes_the_summed_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    def draw(count: int, generator: torch.Generator) -> tuple[torch.Tensor, torch.Tensor]:
        x = torch.randn(count, 64, generator=generator)
        return x * torch.logspace(-3, 0, 64), x[:, :40].argmax(1)

    task = replace(updates.TASKS["distilgpt2"], model=lambda: nn.Linear(64, 40), draw=draw)
    monkeypatch.setitem(updates.TASKS, "small", task)
    runs = select(updates.measure("small"), parameters="sample")
    errors = {run["variant"]: (run["median matrix"], run["median vector"]) for run in runs}
    assert len(set(errors.values())) == len(updates.VARIANTS)
    assert 0 < 2 * errors[updates.DEFAULT][0] < errors["without column scales"][0]


def test_the_command_prints_the_tables_of_the_kept_runs(capsys: pytest.CaptureFixture[str]) -> None:
    columns.main([f"--json={ROOT / 'benchmarks' / 'results' / 'columns.json'}", "--kept"])
    printed = capsys.readouterr().out
    assert "| units up to 100,000, with own rates | 0.092 | +0.0% (11%) | +501.4% (83%)" in printed
    assert "| ViT-B | default | 7.1% | 6.9% | 18.3% | 2.9% |" in printed
    assert "| ViT-B | residual up to 16 | 7.3% | 7.1% | 10.6% | 2.9% |" in printed
    assert "| ResNet-50 | 0.4% | 1.9% | 4.0% | 2.6% |" in printed
