"""What release 0.1.0 saved opens whole: training goes on to the numbers that it reached itself."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from consensus_opt import checkpoint
from tests.released import states
from tests.support.harness import run_ranks


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    unpacked = tmp_path_factory.mktemp("released")
    shutil.unpack_archive(Path(__file__).with_name("0.1.0.tar.xz"), unpacked)
    return unpacked


def resume_all(rank: int, folder: Path) -> tuple[Any, Any]:
    reached = {}
    for each in states.WAYS:
        try:
            reached[each] = states.resume(folder, *each)
        except Exception as error:
            raise AssertionError(f"{each} does not resume") from error
    return reached, torch.load(folder / f"reached-{rank}.pt", weights_only=True)


@pytest.fixture(scope="module")
def ranks(folder: Path) -> list[Any]:
    return run_ranks(states.RANKS, resume_all, folder)


@pytest.mark.parametrize(("name", "way"), states.WAYS)
def test_a_released_state_goes_on_to_the_released_numbers(
    ranks: list[Any], name: str, way: str
) -> None:
    for reached, released in ranks:
        torch.testing.assert_close(reached[name, way], released[name, way], rtol=0, atol=1e-7)


def test_a_released_state_with_a_numpy_learning_rate_loads(folder: Path) -> None:
    run = states.start("period")
    checkpoint.load(folder / "numpy", run.model, run.optimizer)
    assert run.optimizer.param_groups[0]["lr"] == 0.25
