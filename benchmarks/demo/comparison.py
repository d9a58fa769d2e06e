"""`make run`: two processes train a small GPT behind a slow link, with DDP and both methods.

Nothing sleeps: a core computes for each process. The link is the loopback device of a private
network namespace, which needs no root. Where there is none, the link's time is estimated.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist
from tqdm import tqdm
from tqdm.contrib.logging import logging_redirect_tqdm

from benchmarks import network
from benchmarks.common import report
from benchmarks.common.contenders import DDP, FP16, QUANTIZED, STREAMING, size_in_bytes
from benchmarks.common.measuring import on_ranks
from benchmarks.common.store import Run, positive_int
from benchmarks.common.tasks import LANGUAGE_MODEL, Task
from benchmarks.demo.timing import step_seconds, train
from benchmarks.network import loopback

TASK = replace(LANGUAGE_MODEL, steps=600, warm_up=0.1)
TRAINING_SECONDS = 100
LINK = 10
"""Steps that an all-reduce takes."""
TRAFFIC = {DDP: (1, 2 / 3), FP16: (1 / 2, 2 / 3), QUANTIZED: (34 / 256, 0), STREAMING: (1 / 30, 1)}
"""For estimates: the share of DDP's bytes, and the share of a step during which they can travel."""
LOOKS = 6
"""The number of points on each loss curve."""
_COLOURS = dict(zip(TRAFFIC, ("#4c4c4c", "#a6a6a6", "#e69f00", "#0072b2"), strict=True))


def main(arguments: Sequence[str], obstacle: str | None) -> None:
    """Start two ranks. `obstacle` says why this process has no private network, if it has none."""
    parser = argparse.ArgumentParser("python -m benchmarks.demo", description=__doc__)
    add = parser.add_argument
    add("--steps", type=positive_int, help=f"default: {TASK.steps}, or fewer on a slow machine")
    add("--figure", type=Path, default=Path("runs/demo.png"), help="default: %(default)s")
    options = parser.parse_args(arguments)
    if obstacle:
        print(f"No link can be throttled here ({obstacle}). Training runs without one.", flush=True)
    on_ranks(2, compare, options.steps, options.figure, not obstacle)


def compare(steps: int | None, figure: Path, throttled: bool) -> None:
    """Fit the link to this machine's step, train by each contender, and show the results."""
    step = step_seconds(TASK)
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
        runs = [with_progress(name, task, 0 if throttled else waits[name]) for name in TRAFFIC]
    if dist.get_rank() == 0:
        report.show(table(runs, task.steps, throttled))
        unit = "seconds" if throttled else "seconds (the link's share is estimated)"
        report.figure(figure, [partial(_panel, runs, unit)], columns=1)


def with_progress(name: str, task: Task, wait: float) -> Run:
    """Train under a progress bar, and add `wait` to the seconds of each step."""
    shown = {"disable": dist.get_rank() > 0, "mininterval": 0.2 if sys.stderr.isatty() else 10}
    bar = partial(tqdm, desc=f"{name:22}", total=task.steps, unit="step", **shown)
    run = train(name, task, seed=3, looks=LOOKS, progress=bar)
    curve = [(step, seconds + step * wait, loss) for step, seconds, loss in run["curve"]]
    return run | {"name": name, "curve": curve, "seconds": curve[-1][1], "measured": run["seconds"]}


def table(runs: Sequence[Run], steps: int, throttled: bool) -> Any:
    """Return loss and time of each contender."""
    headings, rows = ["", "held-out loss", "seconds", "of DDP's time"], []
    caption = "This is one seed. docs/results.md has further runs."
    if not throttled:
        headings[2:] = ["seconds, no link", "with link (estimated)", "of DDP's (estimated)"]
        caption = "Loss and seconds without a link are measured. The rest follows from the bytes."
    for run in runs:
        total, ddp = run["seconds"], runs[0]["seconds"]
        seconds = [f"{each:.1f}" for each in ([total] if throttled else [run["measured"], total])]
        rows.append([run["name"], f"{run['loss']:.3f}", *seconds, f"{total / ddp:.2f}"])
    return report.table(f"After the same {steps} steps", headings, rows, caption)


def _panel(runs: Sequence[Run], unit: str, axes: Any) -> None:
    for run in runs:
        _, times, losses = zip(*run["curve"], strict=True)
        axes.plot(times, losses, ".-", color=_COLOURS[run["name"]], label=run["name"])
    final_loss = runs[0]["loss"]
    axes.axhline(
        final_loss, color=_COLOURS[DDP], linestyle=":", linewidth=1, label="DDP's final loss"
    )
    title = f"A small GPT, where an all-reduce takes {LINK} steps"
    report.style(axes, title, xlabel=unit, ylabel="held-out loss", xlim=(0, None))
