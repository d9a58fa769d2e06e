"""Which measure of sharpness tells best how a model generalizes?

    python -m benchmarks.flatness --json benchmarks/results/flatness.json --kept

Sixty models, fixed beforehand, learn digits of which a fifth have wrong labels. They differ in
method, learning rate, weight decay, batch and width. Each measure ranks their mean models, and
Kendall's tau compares this with the order of their generalization gaps. All are measured alike:
four workers start from the mean model, and 20 steps of their own at a learning rate of 0.01 give
the directions of the Inverse Mean Valley. A distance from the mean says little without its norm, so
that both measures which are the inverse of one stand there times the norm too.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import numpy as np
from rich.table import Table
from scipy.stats import kendalltau  # type: ignore[import-untyped]

from benchmarks.common import report, store
from benchmarks.flatness.runs import LPF, MEASURES, MODELS, measure

DRAWS = 2000


def main(arguments: Sequence[str] | None = None) -> int:
    """Make the models that are missing, and show how measures and gaps agree."""
    options = store.parse(store.command_line("flatness", __doc__), arguments)
    done = {run["number"] for run in store.read(options.json)}
    missing = [(number,) for number in range(len(MODELS)) if number not in done]
    report.show(table(store.extend(options, measure, missing, "{number}: gap {gap}, {seconds} s")))
    return 0


def table(runs: Sequence[dict[str, Any]]) -> Table:
    """One row for each measure, with a paired bootstrap over the models against LPF.

    The last column compares only models that differ in nothing but their method.
    """
    columns = {key: np.array([run[key] for run in runs]) for key in (*MEASURES, "norm", "gap")}
    gap, norm = columns.pop("gap"), columns.pop("norm")
    columns |= {f"{name} ||x_A||": columns[name] * norm for name in MEASURES if name != LPF}
    generator = np.random.default_rng(0)
    samples = generator.integers(len(runs), size=(DRAWS, len(runs)))
    settings = [tuple(run[key] for key in ("lr", "weight_decay", "width", "batch")) for run in runs]
    alike = [[i for i, own in enumerate(settings) if own == each] for each in set(settings)]
    title = f"{len(runs)} models: Kendall's tau of sharpness and generalization gap"
    caption = f"better than LPF: in which part of {DRAWS} bootstrap samples of the models"
    headings, rows = ("measure", "tau", "90 % of samples", "better than LPF", "methods alone"), []
    taus = {
        name: np.array([tau(measured[s], gap[s]) for s in samples])
        for name, measured in columns.items()
    }
    for name, measured in columns.items():
        low, high = np.quantile(taus[name], (0.05, 0.95))
        better = "" if name == LPF else f"{(taus[name] > taus[LPF]).mean():.0%}"
        within = np.mean([tau(measured[group], gap[group]) for group in alike])
        interval = f"{low:.2f} to {high:.2f}"
        rows.append([name, f"{tau(measured, gap):.2f}", interval, better, f"{within:.2f}"])
    return report.table(title, headings, rows, caption)


def tau(a: np.ndarray[Any, Any], b: np.ndarray[Any, Any]) -> float:
    """Return Kendall's tau: 1 where both order the models alike, -1 where they do the reverse."""
    return float(kendalltau(a, b).statistic)


if __name__ == "__main__":
    sys.exit(main())
