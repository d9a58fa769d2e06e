"""A job whose worker was killed restarts from the last state and ends with the same bits."""

import io
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import pytest
import torch

from benchmarks.common import launchers
from benchmarks.gpu import example
from tests.support.harness import run_ranks
from tests.support.problems import same

pytestmark = pytest.mark.skipif(not example.has_torchvision(), reason="it needs torchvision")


def train(rank: int, arguments: list[str]) -> str:
    with redirect_stdout(io.StringIO()) as output:
        example.run(arguments)
    return output.getvalue()


def train_with_a_restart(arguments: list[str]) -> str:
    worker = "tests.distributed.checkpoint.restart_worker"
    line = launchers.command("torchrun", 2, worker, arguments)
    line.insert(line.index("-m", 3), "--max-restarts=1")
    return (
        launchers.execute(line, 400, {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}).checked().output
    )


def final(folder: Path) -> list[Any]:
    state = max(folder.glob("step-*"))
    names = "mean.pt", "worker-0-of-2.pt", "worker-1-of-2.pt"
    return [torch.load(state / name, weights_only=True) for name in names]


def test_a_killed_worker_restarts_with_the_job_and_fewer_workers_go_on(tmp_path: Path) -> None:
    example.write_images(tmp_path, 4)  # two steps in each of three epochs
    line = [str(tmp_path), *example.SMALL, "--method=controlled_streaming", "--checkpoints"]
    whole = tmp_path / "whole"
    killed = tmp_path / "killed"
    run_ranks(2, train, [*line, str(whole)], timeout=400)
    output = train_with_a_restart([*line, str(killed)])
    assert "resuming after epoch 1" in output
    assert same(final(killed), final(whole))

    (killed / "step-00000006" / "complete.pt").unlink()
    (output,) = run_ranks(1, train, [*line, str(killed)])
    assert output.startswith("resuming after epoch 2\nepoch 3:")
    assert max(killed.glob("step-*")).name == "step-00000008"  # one worker takes four steps
