"""The README's figure, from the kept runs: how good models get, and how fast.

    python -m benchmarks.figure

It reads benchmarks/results/first_look.json and race.json, and writes docs/figure.png.
"""

from __future__ import annotations

from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.common import store
from benchmarks.race import report as race_report
from benchmarks.valley import report as valley_report

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks" / "results"


def main(path: Path = ROOT / "docs" / "figure.png") -> None:
    """Draw both panels."""
    figure = Figure(figsize=(11, 3.9), layout="constrained")
    left, right = figure.subplots(1, 2)
    valley_report.panel(left, store.read(RESULTS / "first_look.json"), redrawn=0.2)
    race_report.panel(right, store.read(RESULTS / "race.json"))
    figure.savefig(path, dpi=130)
    print(f"figure: {path}")


if __name__ == "__main__":
    main()
