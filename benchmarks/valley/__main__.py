"""Is a wide valley a better model? Methods on clean and on wrong labels, with simulated workers.

    python -m benchmarks.valley --json benchmarks/results/valley.json --kept

All methods see the same batches, and three of them have several learning rates, the best of which
images held out tell. Runs that the JSON file already holds are not repeated, so that a measurement
can be stopped and gone on with; `--kept` shows all that it holds. `--first-look` takes three
methods, three seeds, one learning rate.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from benchmarks.common import launchers, report, store
from benchmarks.train.options import positive_int
from benchmarks.valley.report import draw, overview, table
from benchmarks.valley.runs import RULES, TRAVEL, Key, Task, train

ALL = ("sync", "SAM", "local SGD", "QSR", "pull alone", "DPPF", "DPPF + SAM")
THREE = ("sync", "local SGD", "DPPF")
PERIODIC = ("local SGD", "pull alone", "DPPF")
WIDTHS = tuple(name for name in RULES if name.startswith(("DPPF, radius", "DPPF, lambda")))
TRAVELLING = tuple(f"local SGD, {name}" for name in TRAVEL)
DIGITS = Task()
FASHION = Task("fashion_mnist", batch=32, epochs=20)
RESNET, VIT = (replace(DIGITS, model=model, epochs=30) for model in ("resnet20", "vit"))
SGD, ADAMW = (0.01, 0.003, 0.03), (0.003, 0.001, 0.01, 0.03)
"""Learning rates; the first is that of the methods that have one alone.

Where the smallest or the largest was best, a task has one more.
"""
EVIDENCE: list[tuple[Task, Sequence[str], Sequence[float]]] = [
    (DIGITS, THREE, (*SGD, 0.001)),
    (replace(DIGITS, redrawn=0.0), THREE, (*SGD, 0.1)),
    (replace(DIGITS, redrawn=0.4), THREE, (*SGD, 0.001)),
    (VIT, THREE, (*ADAMW, 0.1)),
    (replace(VIT, redrawn=0.0), THREE, ADAMW),
    (RESNET, THREE, (*SGD, 0.001, 0.0003, 0.0001)),
    (replace(RESNET, redrawn=0.0), THREE, (*SGD, 0.1)),
    (FASHION, ALL, (0.03,)),
    (replace(FASHION, redrawn=0.0), ALL, (0.03,)),
    (DIGITS, (*ALL, *TRAVELLING, *WIDTHS), SGD[:1]),
    (replace(DIGITS, redrawn=0.0), (*ALL, *WIDTHS), SGD[:1]),
    (replace(DIGITS, redrawn=0.4), ALL, SGD[:1]),
    (VIT, WIDTHS, ADAMW[:1]),
    (replace(VIT, redrawn=0.0), WIDTHS, ADAMW[:1]),
    (replace(DIGITS, workers=8, batch=4), (*PERIODIC, "QSR", "DPPF + SAM"), SGD[:1]),
    (replace(DIGITS, workers=8, batch=4, redrawn=0.0), PERIODIC, SGD[:1]),
    (replace(DIGITS, period=16), (*PERIODIC, "QSR", "DPPF + SAM"), SGD[:1]),
    (replace(DIGITS, period=16, redrawn=0.0), PERIODIC, SGD[:1]),
    (replace(DIGITS, period=40), PERIODIC, SGD[:1]),
    (replace(DIGITS, period=40, redrawn=0.0), PERIODIC, SGD[:1]),
]
"""Tasks, their methods and learning rates, in the order in which they are run."""
FIRST_LOOK: list[Key] = [(VIT, name, 0.01, seed) for seed in range(3) for name in THREE]
LINE = (
    "{data} {model}, {redrawn:.0%} of the labels redrawn, {name}, lr {lr:g}, seed {seed}: "
    "{accuracy:.1%}, {seconds:.0f} s"
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Make the runs that are missing, then show all that was asked for."""
    options = parse(arguments)
    done = {key_of(run) for run in store.read(options.json)}
    missing = [key for key in wanted(options) if key not in done]
    calls = [[key] for key in missing]
    if options.first_look and not options.kept:
        print(f"{len(missing)} trainings, in a few minutes", flush=True)
        calls, most = [], max(1, len(missing) // options.jobs)
        for name in reversed(THREE):  # those with the most work first
            found = [key for key in missing if key[1] == name]
            calls += [found[i : i + most] for i in range(0, len(found), most)]
    runs = store.extend(options, train, calls, LINE)
    if options.first_look:
        runs = [run for run in runs if key_of(run) in FIRST_LOOK]
    tasks = report.grouped(runs, lambda run: key_of(run)[0]).values()
    report.show(*([overview(runs)] if options.first_look else map(table, tasks)))
    draw(runs, options.json.with_suffix(".png"))
    if options.first_look and not options.kept:
        real_processes()
    return 0


def wanted(options: argparse.Namespace) -> list[Key]:
    """Return the runs to make, one seed after the other."""
    if options.first_look:
        return FIRST_LOOK
    runs = [
        (task, name, lr, seed)
        for seed in range(options.seeds)
        for task, names, rates in EVIDENCE
        for name in names
        for lr in rates
    ]
    return list(dict.fromkeys(runs))


def real_processes() -> None:
    """Train by DPPF once more, in four processes that talk over the network."""
    print("\nDPPF in 4 real processes, on 11 % more images (none is held out):", flush=True)
    like = {"model": "vit", "redrawn": 0.2, "epochs": 30, "batch-size": 8, "lr": 0.01}
    like |= {"method": "dppf", "warmup": 0.05, "weight-decay": 0.05, "out": "runs/processes"}
    line = [f"--{name}={value}" for name, value in like.items()]
    print(launchers.run("torchrun", 4, "benchmarks.train", line, 600).checked().output, end="")


def key_of(run: dict[str, Any]) -> Key:
    """Return what identifies a run."""
    task = Task(**{field: run[field] for field in Task.__dataclass_fields__})
    return task, run["name"], run["lr"], run["seed"]


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Read the options; a wrong one ends the program with what is allowed."""
    parser = store.command_line("valley", __doc__)
    add = parser.add_argument
    add("--seeds", type=positive_int, default=5, help="runs of each")
    add("--first-look", action="store_true", help="three methods on digits, in a few minutes")
    return store.parse(parser, arguments)


if __name__ == "__main__":
    sys.exit(main())
