"""What a method costs in loss, bytes and waiting, against DDP. See docs/results.md.

Runs that the JSON file holds are not repeated, so a measurement can be stopped and resumed.
"""

import argparse
from collections.abc import Iterator, Sequence

from benchmarks import network
from benchmarks.common import cifar, store
from benchmarks.quality import real, rows, tables
from benchmarks.quality.runs import DDP, recipe, train
from benchmarks.quality.tasks import TASKS, UNTUNED
from consensus_opt import Method

_LINE = "{task}, {workers} workers, {method}, seed {seed}: loss {loss}"


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the tables."""
    options = parse(arguments)
    wanted = rows.chosen(options.tasks, options.workers, options.methods)
    runs = store.read(options.json)
    if options.factors:
        wanted = [row for row in rows.FACTOR_ROWS if row.task in options.tasks]
        wanted = [row for row in wanted if row.workers in (options.workers or [row.workers])]
        runs = store.extend(options, train, rows.missing(runs, wanted, options.seeds), _LINE)
        print(tables.of_factors(runs, options.seeds))
        return
    calls = rows.missing(runs, wanted, options.seeds)
    runs = store.extend(options, train, calls, _LINE)
    if options.real:
        calls = rows.missing(runs, wanted, options.seeds, real=True)
        runs = store.extend(options, real.train, calls, f"{_LINE} on real ranks")
    print(tables.defaults(runs, options.seeds), end="\n\n")
    print(tables.of_low_rank(runs, options.seeds), end="\n\n")
    print(tables.variants(runs, options.seeds))


def parse(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    """Read the options; a wrong one ends the program with what is allowed."""
    parser = store.command_line("quality", __doc__)
    choices = list(TASKS)
    add, count = parser.add_argument, store.positive_int
    add("--tasks", nargs="+", choices=choices, default=choices, metavar="TASK", help="what runs")
    untuned = "run the tasks whose rates and schedules nobody has tuned"
    add("--untuned", action="store_const", const=list(UNTUNED), dest="tasks", help=untuned)
    add("--workers", nargs="+", type=count, default=[], help="in place of each task's numbers")
    add("--seeds", nargs="+", type=int, default=rows.SEEDS, help="that are run and shown")
    add("--methods", nargs="+", type=_method, default=[], help='further ones, as "local_sgd(4)"')
    add("--factors", action="store_true", help="run those of low_rank_gradients() instead")
    add("--real", action="store_true", help="run on real ranks too, in namespaces; needs root")
    options = store.parse(parser, arguments)
    if not options.kept and (reason := next(obstacles(options), None)):
        parser.error(reason)
    return options


def _method(text: str) -> str:
    try:
        if text == DDP or isinstance(recipe(text), Method):
            return text
        reason = "it is no method"
    except (NameError, SyntaxError, TypeError, ValueError) as error:
        reason = str(error)
    raise argparse.ArgumentTypeError(f'{text!r}: {reason}; write one such as "local_sgd(4)"')


def obstacles(options: argparse.Namespace) -> Iterator[str]:
    """Yield what keeps the runs from being made."""
    for task in options.tasks:
        batch = TASKS[task].batch
        for n in (n for n in options.workers if n < 2 or batch % n):
            yield f"--workers {n} does not suit {task}; write a divisor of {batch} from 2 up"
    images = [task for task in options.tasks if TASKS[task].needs_cifar]
    if images and (reason := cifar.obstacle()):
        yield f"{reason}; or leave {', '.join(images)} out of --tasks"
    if options.real and (reason := network.obstacle()):
        yield f"{reason}; or leave --real out"


if __name__ == "__main__":
    main()
