"""benchmarks.memory: what it measures on real ranks, and its page."""

import ctypes
from typing import Any
from unittest.mock import patch

import pytest
import torch

import consensus_opt
from benchmarks.common.launchers import ROOT
from benchmarks.memory import __main__ as memory
from tests.support.harness import run_ranks
from tests.support.thoroughness import long

M_MMAP_THRESHOLD = -3


def measure(rank: int, case: str) -> float:
    # By default glibc keeps freed tensors, which adds up to 0.4 copies of this model at random.
    assert ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 128 * 1024)
    memory.ROUNDS = 4  # in this rank's process; the peak comes in the first rounds
    return memory.copies(case, 4 * [(2048, 2048)])


@pytest.mark.parametrize(
    ("case", "most"),
    [
        ("controlled_streaming()", 1.9),
        pytest.param("local_sgd(2)", 0.5, marks=long),
        pytest.param("local_sgd(2, delay=2)", 2.5, marks=long),
    ],
)
def test_the_peak_shows_the_copies_that_a_method_keeps(case: str, most: float) -> None:
    assert 0 <= run_ranks(2, measure, case)[0] <= most


def measure_with_two_planted_copies(rank: int) -> float:
    real = consensus_opt.ConsensusOptimizer
    held: list[torch.Tensor] = []

    def wasteful(inner: torch.optim.Optimizer, *arguments: Any, **options: Any) -> Any:
        held.extend(weight.detach().clone() for weight in 2 * inner.param_groups[0]["params"])
        return real(inner, *arguments, **options)

    with patch.object(consensus_opt, "ConsensusOptimizer", wasteful):
        return measure(rank, "local_sgd(2)")


def test_the_peak_shows_planted_copies() -> None:
    assert run_ranks(2, measure_with_two_planted_copies)[0] >= 1.9


def test_the_page_has_every_case_as_it_was_measured(capsys: pytest.CaptureFixture[str]) -> None:
    memory.main([f"--json={ROOT / 'benchmarks' / 'results' / 'memory.json'}", "--kept"])
    table = capsys.readouterr().out
    assert len(table.splitlines()) == 2 + len(memory.CASES)
    assert table in (ROOT / "docs" / "results.md").read_text()
