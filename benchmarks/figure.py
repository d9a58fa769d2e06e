"""The README's figure, from the kept runs: how good models get, and how fast.

    python -m benchmarks.figure

It reads benchmarks/results/first_look.json and race.json, and writes docs/figure.png.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from benchmarks.common import report, store
from benchmarks.race import report as race_report
from benchmarks.valley import report as valley_report

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks" / "results"


def main(path: Path = ROOT / "docs" / "figure.png") -> None:
    """Draw both panels."""
    left = partial(valley_report.panel, runs=store.read(RESULTS / "first_look.json"), redrawn=0.2)
    report.figure(path, [left, partial(race_report.panel, runs=store.read(RESULTS / "race.json"))])


if __name__ == "__main__":
    main()
