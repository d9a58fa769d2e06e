"""The time to DDP's loss: steps to that loss, times seconds a step. See docs/speed.md.

Runs that the JSON file holds are not repeated, so a measurement can be stopped and resumed.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from itertools import product

from benchmarks import network
from benchmarks.common import store
from benchmarks.common.measuring import on_two_ranks
from benchmarks.common.tasks import TASKS
from benchmarks.race import losses, report, seconds
from benchmarks.race.contenders import CONTENDERS, DDP


def main(arguments: Sequence[str] | None = None) -> int:
    """Make the runs that are missing, then print the tables."""
    options = parse(arguments)
    names = [name for name in CONTENDERS if name in (DDP, *options.methods)]
    if not options.kept and options.only != "seconds":
        on_two_ranks(losses.make, options.json, options.tasks, names)
    if not options.kept and options.only != "steps":
        time_steps(options, names)
    for title, tables in report.tables(store.read(options.json)).items():
        print(f"## {title}", *tables, sep="\n\n", end="\n\n")
    return 0


def time_steps(options: argparse.Namespace, names: Sequence[str]) -> None:
    """Add the times of steps that the file lacks."""
    runs, calls = store.read(options.json), []
    for (task, ranks), link in product(seconds.CLUSTERS, seconds.LINKS):
        missing = [name for name in names if not report.step_time(runs, task, name, link, ranks)]
        if missing and task in options.tasks:
            calls.append((task, ranks, link, missing))
    line = "{task}, 2 x {ranks} ranks, link {link}, {name}: {seconds} s a step"
    store.extend(options, seconds.measure, calls, line)


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Read the options; a wrong one ends the program with what is allowed."""
    parser = store.command_line("race", __doc__, jobs=False)
    add = parser.add_argument
    add("--tasks", nargs="+", choices=TASKS, default=list(TASKS), help="what is trained")
    add("--methods", nargs="+", choices=CONTENDERS, default=CONTENDERS, metavar="NAME", help="who")
    add("--only", choices=("steps", "seconds"), help="one of the two factors; seconds need root")
    options = store.parse(parser, arguments)
    if not options.kept and options.only != "steps" and (reason := network.obstacle()):
        parser.error(f"{reason}; or write --only steps, or show the kept runs with --kept")
    return options


if __name__ == "__main__":
    sys.exit(main())
