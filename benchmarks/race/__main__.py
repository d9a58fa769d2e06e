"""The wall-clock time to DDP's final loss, behind slow links. See docs/results.md.

Runs that the JSON file holds are not repeated, so a measurement can be stopped and resumed.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path

from benchmarks import network
from benchmarks.common import cifar, store
from benchmarks.common.measuring import on_ranks
from benchmarks.race import report, steps, timing
from benchmarks.race.contenders import CONTENDERS
from benchmarks.race.tasks import IMAGES, TASKS

_LINE = "{task}, {nodes} nodes, link {link}, {name}: loss {loss} after {seconds} s"
_TITLE = "A small GPT on {nodes} nodes behind link {link}"


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the tables."""
    options = parse(arguments)
    for nodes in () if options.kept else options.nodes:
        on_ranks(nodes, steps.find, options.json, options.tasks)
    runs = store.read(options.json)
    races = [steps.Race(runs, *each) for each in product(options.tasks, options.nodes)]
    calls = [] if options.untimed else list(timing.missing(races, options.links))
    runs = store.extend(options, timing.measure, calls, _LINE)
    print(report.seconds(runs), report.steps(runs), sep="\n\n")
    if options.figure:
        title = _TITLE.format(**timing.DRAWN)
        drawn = [run for run in store.select(runs, **timing.DRAWN) if run["name"] in CONTENDERS]
        if not drawn:
            raise SystemExit(f"{title} is what --figure draws; time it, or leave --figure out")
        report.draw(options.figure, drawn, title)


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Read the options; a wrong one ends the program with what is allowed."""
    parser = store.command_line("race", __doc__, jobs=False)
    for option, kind, choices, meaning in (
        ("--tasks", str, TASKS, "what is trained"),
        ("--nodes", int, report.NODES, "each has one rank"),
        ("--links", int, timing.LINKS, "the steps that an all-reduce takes between two nodes"),
    ):
        all_of_them = {"choices": list(choices), "default": list(choices)}
        parser.add_argument(option, type=kind, nargs="+", help=meaning, **all_of_them)
    parser.add_argument("--untimed", action="store_true", help="only find the steps; needs no root")
    parser.add_argument("--figure", type=Path, help="where to draw the loss over seconds")
    options = store.parse(parser, arguments)
    if not options.kept and (reason := next(obstacles(options), None)):
        parser.error(f"{reason}; or show the kept runs with --kept")
    return options


def obstacles(options: argparse.Namespace) -> Iterator[str]:
    """Yield what keeps the runs from being made."""
    if set(IMAGES) & set(options.tasks) and (reason := cifar.obstacle()):
        yield f"{reason}; or write --tasks gpt"
    if not options.untimed and (reason := network.obstacle()):
        yield f"{reason}; or write --untimed"


if __name__ == "__main__":
    main()
