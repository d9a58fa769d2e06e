"""What each tolerance of `controlled_streaming()` sends and costs. See benchmarks/README.md.

Runs that the JSON file holds are not repeated, so a measurement can be stopped and resumed.
"""

from collections.abc import Sequence
from itertools import product

from benchmarks.common import cifar, report, store
from benchmarks.common.measuring import on_ranks
from benchmarks.common.store import Run, select
from benchmarks.tolerances.prices import WORKERS
from benchmarks.tolerances.runs import TOLERANCES, make, price, wanted
from benchmarks.tolerances.tasks import IMAGES, OPTIMIZERS, TASKS


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the table."""
    parser = store.command_line("tolerances", __doc__, jobs=False)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS), help="what runs")
    options = store.parse(parser, arguments)
    if not options.kept and set(IMAGES) & set(options.tasks) and (reason := cifar.obstacle()):
        parser.error(f"{reason}; or leave {' and '.join(IMAGES)} out of --tasks")
    for workers in () if options.kept else WORKERS:
        runs = store.read(options.json)
        if missing := [each for each in wanted(options.tasks, workers) if not select(runs, **each)]:
            on_ranks(workers, make, options.json, missing)
    print(table(store.read(options.json)))


def table(runs: Sequence[Run]) -> str:
    """Return for each tolerance the loss above DDP's, the extra steps and the blocking steps."""
    rows = []
    for task, workers in product(TASKS, WORKERS):
        own = select(runs, task=task, workers=workers)
        costs = [price(runs, run) for each in TOLERANCES for run in select(own, tolerance=each)]
        cells = [f"{each.gap:.3f}; {each.steps - 1:.0%}; {each.waits:.0%}" for each in costs]
        if len(cells) == len(TOLERANCES):
            rows.append([task, OPTIMIZERS[task], str(workers), *cells])
    headings = (f"`tolerance={each}`" for each in TOLERANCES)
    return report.markdown(["task", "optimizer", "workers", *headings], rows)


if __name__ == "__main__":
    main()
