"""What a release saved loads: training goes on to the numbers that the release itself reached."""

from __future__ import annotations

import pickle
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from consensus_opt import RoundRecord, checkpoint
from tests.released import states
from tests.support.harness import run_ranks
from tests.support.launchers import launch, report

CASES = [(release, *each) for release, cases in states.RELEASES.items() for each in cases]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    unpacked = tmp_path_factory.mktemp("released")
    for release in states.RELEASES:
        shutil.unpack_archive(Path(__file__).with_name(f"{release}.tar.xz"), unpacked / release)
    return unpacked


def resume_all(rank: int, folder: Path) -> dict[Any, Any]:
    """Return for each case the numbers that this tree reaches, and those of the release."""
    found = {}
    for release, name, form in CASES:
        released = torch.load(folder / release / f"reached-{rank}.pt", weights_only=True)
        try:
            reached = states.resume(folder / release, name, form)
        except Exception as error:
            raise AssertionError(f"{name} of {release} does not resume from {form}") from error
        found[release, name, form] = reached, released[name, form]
    return found


@pytest.fixture(scope="module")
def ranks(folder: Path) -> list[Any]:
    return run_ranks(states.RANKS, resume_all, folder)


@pytest.mark.parametrize("case", CASES, ids="-".join)
def test_a_released_state_goes_on_to_the_released_numbers(ranks: list[Any], case: Any) -> None:
    for found in ranks:
        torch.testing.assert_close(*found[case], rtol=0, atol=1e-7)


@pytest.mark.parametrize("release", states.RELEASES)
def test_a_released_state_with_a_numpy_learning_rate_loads(folder: Path, release: str) -> None:
    run = states.start("period")
    checkpoint.load(folder / release / "numpy", run.model, run.optimizer)
    assert run.optimizer.param_groups[0]["lr"] == 0.25


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_released_records_unpickle(folder: Path) -> None:
    records = pickle.loads((folder / "0.2.0" / "records-0.pickle").read_bytes())
    assert [(type(r), r.step, r.round) for r in records] == [
        (RoundRecord, 2 * k, k) for k in (1, 2)
    ]


@pytest.mark.horovod
def test_a_released_horovod_optimizer_goes_on_to_the_released_numbers(folder: Path) -> None:
    ranks = launch("horovodrun-gloo", states.RANKS, __name__, [str(folder / "0.2.0")])
    for rank, reached in enumerate(ranks):
        released = torch.load(folder / "0.2.0" / "horovod" / f"reached-{rank}.pt")
        torch.testing.assert_close(reached, released, rtol=0, atol=1e-7)


if __name__ == "__main__":
    import horovod.torch as hvd

    hvd.init()
    report(hvd.rank(), states.resume(Path(sys.argv[1]), "horovod", "pickle"))
    hvd.barrier()
