"""The comparisons of the papers on consensus control and DPPF, on CIFAR-10. See docs/results.md.

Runs that the JSON file holds are not repeated, and one that was stopped goes on from its checkpoint
in a folder beside the file.
"""

from argparse import Namespace
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import product
from pathlib import Path

from benchmarks.common import cifar, store
from benchmarks.common.store import Run, select
from benchmarks.papers import report, tuning
from benchmarks.papers.comparisons import (
    AS_IN_PAPER,
    COMPARISONS,
    DDP,
    TUNED_DDP,
    TUNED_DPPF,
)
from benchmarks.papers.training import SEEDS, train

_GAIN = (DDP, AS_IN_PAPER, TUNED_DDP, TUNED_DPPF)
_FIRST = (
    ("fitted_resnet", SEEDS, _GAIN),
    ("resnet20", SEEDS[:1], None),
    ("fitted_vit", SEEDS, _GAIN),
    ("resnet20", SEEDS[:2], None),
)
"""The runs that say most, so that a part of the study is of use: seeds, and methods or all."""
_LINE = "{comparison}, {method}, lr {lr}, decay {decay:g}, seed {seed}: {train} %, test {test} %"


def in_order(options: Namespace) -> Iterator[list[tuple[str, str, int]]]:
    """Yield groups of comparison, method and seed; the last groups hold all reported runs."""
    every = [(name, task.seeds, None) for name, task in COMPARISONS.items()]
    for name, seeds, methods in (*_FIRST, *every):
        if name in options.comparisons:
            task = COMPARISONS[name]
            yield [
                (name, method, seed)
                for seed, method in product(seeds, methods or task.methods)
                if seed in task.seeds
            ]


def results(options: Namespace, wanted: Sequence[Run]) -> list[Run]:
    """Return the result for each of these settings, after making the runs that the file lacks."""
    runs, checkpoints = store.read(options.json), options.json.with_suffix(".checkpoints")
    if calls := [(each, checkpoints) for each in wanted if not select(runs, **each)]:
        runs = store.extend(options, train, calls, _LINE)
    return [select(runs, **each)[0] for each in wanted]


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the tables."""
    parser = store.command_line("papers", __doc__)
    names = {"choices": list(COMPARISONS), "default": list(COMPARISONS)}
    parser.add_argument("--comparisons", nargs="+", help="what is trained", **names)
    parser.add_argument("--figure", type=Path, help="where to draw the consensus distance")
    options = store.parse(parser, arguments)
    if not options.kept and (reason := cifar.obstacle()):
        parser.error(f"{reason}; or show the kept runs with --kept")
    make = partial(results, options)
    for group in () if options.kept else in_order(options):
        make([tuning.settings(make, *each) for each in group])
    runs = store.read(options.json)
    print(*report.tables(runs), report.regularized(runs), sep="\n\n")
    if options.figure:
        report.draw(runs, options.figure)


if __name__ == "__main__":
    main()
