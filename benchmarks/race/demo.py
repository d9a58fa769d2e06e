"""`make run`: two processes train a small GPT behind a slow link, with DDP and with the recipe.

Nothing sleeps: a core computes for each process. The link is the loopback device of a private
network namespace, which needs no root. Where there is none, the link's time is estimated.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from tqdm import tqdm
from tqdm.contrib.logging import logging_redirect_tqdm

from benchmarks import network
from benchmarks.common import report
from benchmarks.common.measuring import on_ranks
from benchmarks.common.store import Run, positive_int
from benchmarks.common.tasks import LANGUAGE_MODEL, Task
from benchmarks.network import loopback
from benchmarks.race.contenders import ALONE, DDP, FP16, OURS, Training, size_in_bytes
from benchmarks.race.report import COLOURS
from benchmarks.race.seconds import slowest

TASK = replace(LANGUAGE_MODEL, steps=600, warm_up=0.1)
TRAINING_SECONDS = 120
LINK = 10
"""Steps that an all-reduce takes."""
LOOKS = 8
TRAFFIC = {DDP: (1, 2 / 3), FP16: (1 / 2, 2 / 3), OURS: (1 / 30, 1)}
"""For estimates: the share of DDP's bytes, and the share of a step during which they can travel."""


def main(arguments: Sequence[str]) -> None:
    """Move into a private network if the system allows it, and start two ranks."""
    parser = argparse.ArgumentParser("python -m benchmarks.race.demo", description=__doc__)
    add = parser.add_argument
    add("--steps", type=positive_int, help=f"default: {TASK.steps}, or fewer on a slow machine")
    add("--figure", type=Path, default=Path("runs/demo.png"), help="default: %(default)s")
    options = parser.parse_args(arguments)
    if reason := loopback.enter([sys.executable, "-m", __spec__.name, *arguments]):
        print(f"No link can be throttled here ({reason}). Training runs without one.", flush=True)
    on_ranks(2, compare, options.steps, options.figure, not reason)


def compare(steps: int | None, figure: Path, throttled: bool) -> None:
    """Fit the link to this machine's step, train by each contender, and show the results."""
    marks = [time.perf_counter() for _ in Training(ALONE, replace(TASK, steps=30), 0).steps()]
    step = slowest(median(after - before for before, after in pairwise(marks)))
    waits = {name: step * max(0, LINK * sent - hidden) for name, (sent, hidden) in TRAFFIC.items()}
    affordable = int(TRAINING_SECONDS / sum(1.2 * step + wait for wait in waits.values()))
    task = replace(TASK, steps=steps or min(TASK.steps, affordable))
    bandwidth = network.bandwidth_for(size_in_bytes(task.model()), LINK * step)
    if dist.get_rank() == 0:
        print(
            f"Two processes train a small GPT on Python's source. A step computes for "
            f"{1e3 * step:.0f} ms.\nOver a link of {8e-6 * bandwidth:.0f} Mbit/s an all-reduce "
            f"takes {LINK} steps, as for GPT-2 with steps of 0.4 s on gigabit Ethernet.",
            flush=True,
        )
        if throttled:
            loopback.limit(bandwidth)
    with logging_redirect_tqdm():
        runs = [train(name, task, 0 if throttled else waits[name]) for name in TRAFFIC]
    if dist.get_rank() == 0:
        report.show(table(runs, task.steps, throttled))
        report.figure(figure, [partial(panel, runs, throttled)], columns=1)


def train(name: str, task: Task, wait: float) -> Run:
    """Return seconds, with `wait` added for each step, and the mean model's loss at those times."""
    training, seconds, weights = Training(name, task, seed=3), [], []
    looks = {-(-task.steps * look // LOOKS) for look in range(1, LOOKS + 1)}
    bar = {"disable": dist.get_rank() > 0, "mininterval": 0.2 if sys.stderr.isatty() else 10}
    dist.barrier()
    start = time.perf_counter()
    for step in tqdm(training.steps(), f"{name:22}", task.steps, unit="step", **bar):
        if step == task.steps:
            training.finish()
        if step in looks:
            seconds.append(time.perf_counter() - start + step * wait)
            weights.append(parameters_to_vector(training.model.parameters()).detach())
    losses = mean_losses(task, torch.stack(weights))
    measured = seconds[-1] - task.steps * wait
    return {"name": name, "seconds": seconds, "losses": losses, "measured": measured}


def mean_losses(task: Task, weights: torch.Tensor) -> list[float]:
    """Return the held-out loss of the two ranks' mean, for each row; they share the work."""
    model, losses = task.model(), torch.zeros(len(weights))
    dist.all_reduce(weights)
    for row in range(dist.get_rank(), len(weights), 2):
        vector_to_parameters(weights[row] / 2, model.parameters())
        losses[row] = task.held_out_loss(model)
    dist.all_reduce(losses)
    return losses.tolist()


def table(runs: Sequence[Run], steps: int, throttled: bool) -> Any:
    """Return loss and time of each contender."""
    headings, rows = ["", "held-out loss", "seconds", "of DDP's time"], []
    caption = "All measured; one seed. More in docs/speed.md."
    if not throttled:
        headings[2:] = ["seconds, no link", "with link (estimated)", "of DDP's (estimated)"]
        caption = "Loss and seconds without a link are measured. The rest follows from the bytes."
    for run in runs:
        total, ddp = run["seconds"][-1], runs[0]["seconds"][-1]
        seconds = [f"{each:.1f}" for each in ([total] if throttled else [run["measured"], total])]
        rows.append([run["name"], f"{run['losses'][-1]:.3f}", *seconds, f"{total / ddp:.2f}"])
    return report.table(f"After the same {steps} steps", headings, rows, caption)


def panel(runs: Sequence[Run], throttled: bool, axes: Any) -> None:
    """Draw the held-out loss over seconds."""
    for run in runs:
        axes.plot(
            run["seconds"], run["losses"], ".-", color=COLOURS[run["name"]], label=run["name"]
        )
    goal = runs[0]["losses"][-1]
    axes.axhline(goal, color=COLOURS[DDP], linestyle=":", linewidth=1, label="DDP's final loss")
    unit = "seconds" if throttled else "seconds (the link's share is estimated)"
    title = f"A small GPT, where an all-reduce takes {LINK} steps"
    report.style(axes, title, xlabel=unit, ylabel="held-out loss", xlim=(0, None))


if __name__ == "__main__":
    main(sys.argv[1:])
