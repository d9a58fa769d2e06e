"""A picture of the valley: the loss around the mean of workers that DPPF has trained.

    python -m benchmarks.valley.landscape --out docs/landscape.png

Left, on the way from the mean to each worker and beyond; right, over the plane of three of them.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from benchmarks.common.report import COLOURS
from benchmarks.common.simulated import batches
from benchmarks.valley.runs import Task, build
from consensus_opt import sharpness

REACH = 3.0
"""How far to look, in units of the workers' distance from the mean."""


def main() -> None:
    """Train, measure and draw."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("runs/landscape.png"), help="the picture")
    out: Path = parser.parse_args().out
    task = Task()
    workers, split, _ = build(task, "DPPF, radius 20", 0.01, seed=0)
    workers.fit(batches(split, task.workers * task.batch, 0, range(task.epochs)))

    def loss() -> object:
        return workers.losses(split.train_x, split.train_y)

    distances = np.linspace(-REACH, REACH, 25)
    curves = sharpness.along(workers.optimizer, loss, distances.tolist()).numpy()
    losses, places = sharpness.plane(workers.optimizer, loss, points=21, reach=REACH)
    figure = Figure(figsize=(10, 3.9), layout="constrained")
    left, right = figure.subplots(1, 2)
    for number, curve in enumerate(curves):
        left.plot(distances, curve, color=COLOURS[number + 1], label=f"worker {number}")
        left.plot([1], curve[np.argmin(abs(distances - 1))], "o", color=COLOURS[number + 1])
    left.set(xlabel="distance from the mean (1: the worker)", ylabel="training loss")
    left.set_title("On the way from the mean to each worker", fontsize=11, loc="left")
    left.legend(frameon=False, fontsize=9)
    ticks = np.linspace(-REACH, REACH, len(losses))
    filled = right.contourf(ticks, ticks, losses.numpy(), levels=15, cmap="viridis")
    figure.colorbar(filled, ax=right, label="training loss")
    right.plot(*(REACH * places.numpy().T[::-1]), "o", color="white", label="workers")
    right.plot([0], [0], "x", color="white", label="mean")
    right.set_title("Over the plane of three workers", fontsize=11, loc="left")
    right.legend(frameon=False, fontsize=9, labelcolor="white")
    out.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(out, dpi=130)
    print(f"figure: {out}")


if __name__ == "__main__":
    main()
