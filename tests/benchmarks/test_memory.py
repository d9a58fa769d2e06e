"""benchmarks.memory: what it measures on real ranks, and its page."""

from __future__ import annotations

import ctypes

import pytest

from benchmarks.common.launchers import ROOT
from benchmarks.memory import __main__ as memory
from tests.benchmarks.marks import long
from tests.support.harness import run_ranks

M_MMAP_THRESHOLD = -3


def measure(rank: int, case: str) -> float:
    # By default glibc keeps freed tensors, which adds up to 0.4 copies of this model at random.
    assert ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 128 * 1024)
    memory.ROUNDS = 4  # in this rank's process; the peak comes in the first rounds
    return memory.copies(case, 4 * [(2048, 2048)])


@pytest.mark.parametrize(
    ("case", "least", "most"),
    [
        ("controlled_streaming()", 1.0, 1.9),
        pytest.param("local_sgd(2)", 0, 0.5, marks=long),
        pytest.param("local_sgd(2, delay=2)", 1.9, 2.5, marks=long),
    ],
)
def test_the_peak_shows_the_copies_that_a_method_keeps(
    case: str, least: float, most: float
) -> None:
    assert least <= run_ranks(2, measure, case)[0] <= most


def test_the_page_has_every_case_as_it_was_measured(capsys: pytest.CaptureFixture[str]) -> None:
    memory.main([f"--json={ROOT / 'benchmarks' / 'results' / 'memory.json'}", "--kept"])
    table = capsys.readouterr().out
    assert len(table.splitlines()) == 2 + len(memory.CASES)
    assert table in (ROOT / "docs" / "results.md").read_text()
