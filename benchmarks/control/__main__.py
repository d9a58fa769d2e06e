"""Does a bounded consensus distance bring the accuracy back that a ring loses?

    python -m benchmarks.control --json benchmarks/results/control.json --seeds 0 1 2

Simulated workers train one model by sync SGD, over a ring with a fixed number of exchanges, and
over a ring whose exchanges are controlled. Runs that the JSON file already holds are not repeated,
so that an interrupted or extended measurement goes on where it was; `--kept` shows all that it
holds. The figure lies beside it.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from typing import Any

from benchmarks.common import report, store
from benchmarks.common.data import DATA_SETS
from benchmarks.control.report import draw, table
from benchmarks.control.runs import RULES, SETTINGS, Phases, Setting, setting_of, train
from benchmarks.train.options import natural, positive, positive_int

Key = tuple[Setting, str, int]
Done = dict[Key, dict[str, Any]]
LINE = "{data} {workers} workers, {name}, seed {seed}: {accuracy:.2%}, {seconds:.0f} s"


def main(arguments: Sequence[str] | None = None) -> int:
    """Make the runs that are missing, then show all that was asked for."""
    options = parse(arguments)
    done = {key_of(run): run for run in store.read(options.json)}
    asked = list(done) if options.kept else wanted(options)
    rings = [(s, "ring", seed) for s, name, seed in asked if name.startswith("Xi_max")]
    for keys in (rings, asked):  # first the uncontrolled rings that others refer to
        calls = [(*key, reference(key, done)) for key in dict.fromkeys(keys) if key not in done]
        done = {key_of(run): run for run in store.extend(options, train, calls, LINE)}
    tasks = report.grouped(map(done.get, asked), lambda run: (run["data"], run["workers"])).values()
    report.show(*map(table, tasks))
    draw(tasks, options.json.with_suffix(".png"))
    return 0


def wanted(options: argparse.Namespace) -> list[Key]:
    """Return what the command line asks for."""
    settings = [
        setting_of(data, workers, options.epochs, options.lr)
        for data in options.data
        for workers in options.workers
    ]
    return [(s, name, seed) for s in settings for name in options.runs for seed in options.seeds]


def reference(key: Key, done: Done) -> Phases:
    """Return Xi_max of the phases of the uncontrolled ring, where the rule needs it."""
    setting, name, seed = key
    phases = done[setting, "ring", seed]["xi_max"] if name.startswith("Xi_max") else ()
    return tuple((phase["start"], phase["end"], phase["largest"]) for phase in phases)


def key_of(run: dict[str, Any]) -> Key:
    """Return what identifies a run."""
    setting = Setting(**{field: run[field] for field in Setting.__dataclass_fields__})
    return setting, run["name"], run["seed"]


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Read the options; a wrong one ends the program with what is allowed."""
    parser = store.command_line("control", __doc__)
    add = parser.add_argument
    add("--data", nargs="+", choices=DATA_SETS, default=["fashion_mnist"], help="data sets")
    sizes = sorted({workers for _, workers in SETTINGS})
    add("--workers", type=int, nargs="+", choices=sizes, default=sizes, help="simulated workers")
    add("--seeds", type=natural, nargs="+", default=[0, 1, 2], help="one run of each for each")
    add("--runs", nargs="+", choices=list(RULES), default=list(RULES), metavar="NAME", help="rules")
    add("--epochs", type=positive_int, help="passes over the data, if not those of the task")
    add("--lr", type=positive, help="highest learning rate, if not that of the task")
    return store.parse(parser, arguments)


if __name__ == "__main__":
    sys.exit(main())
