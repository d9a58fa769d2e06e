"""benchmarks.gpu: its checks run over gloo, and a machine without a GPU is told so."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from benchmarks.gpu import __main__ as gpu


@pytest.mark.timeout(500)
def test_checks_run_without_a_gpu_through_the_same_code(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(gpu, "RANKS", 2)
    monkeypatch.setattr(gpu, "LIMIT", 200.0)
    file = tmp_path / "gpu.json"
    line = ["--device=cpu", f"--json={file}", "--checks", "methods", "dead_rank", "waits"]
    assert gpu.main(line) == 0
    found = json.loads(file.read_text())
    assert found["methods"]["largest difference, relative"]["ring gossip"] == 0
    assert "rank 1 does not answer" in found["dead_rank"]["message"]
    assert found["waits"]["left out"]


def test_a_check_out_of_time_is_reported_and_the_others_go_on(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(gpu, "LIMIT", 1.0)
    file = tmp_path / "gpu.json"
    assert gpu.main(["--device=cpu", f"--json={file}", "--checks", "methods", "fsdp2"]) == 1
    found = json.loads(file.read_text())
    for name in ("methods", "fsdp2"):
        assert "not done within 1 s" in found[name]["failed"]


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_without_a_gpu_nothing_is_written(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert gpu.main([f"--json={tmp_path / 'gpu.json'}"]) == 0
    assert "no GPU" in capsys.readouterr().out
    assert not list(tmp_path.iterdir())
