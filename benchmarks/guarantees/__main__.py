"""The time of a healthy step under the prefix.

Runs that the JSON file holds are not repeated, so a measurement can be stopped and resumed. The
times need root and idle cores; see benchmarks/README.md.
"""

import tempfile
from argparse import Namespace
from collections.abc import Sequence
from itertools import product
from pathlib import Path

from benchmarks import network
from benchmarks.common import store
from benchmarks.guarantees import script, step_time
from benchmarks.rounds.against import export


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the table."""
    parser = store.command_line("guarantees", __doc__, jobs=False)
    add = parser.add_argument
    add("--against", default="b47b8d2b", metavar="COMMIT", help="the other package; 0.6.0")
    add("--methods", nargs="+", default=["controlled_streaming"], help="those that are timed")
    add("--launches", type=store.positive_int, default=2, help="of each timed pair of jobs")
    add("--turns", type=store.positive_int, default=16, help="of each job in a launch")
    options = store.parse(parser, arguments)
    if not options.kept:
        if obstacle := network.obstacle():
            parser.error(obstacle)
        _measure_times(options)
    print(step_time.table(store.read(options.json)))


def _measure_times(options: Namespace) -> None:
    launches = range(options.launches)
    jobs = product(
        [options.against], launches, options.methods, script.TASKS, step_time.ROUND_TRIPS
    )
    with tempfile.TemporaryDirectory() as other:
        export(options.against, other)
        missing = _missing(options, step_time.KEYS, jobs)
        calls = [(Path(other), options.turns, *each) for each in missing]
        store.extend(options, step_time.measure, calls, "{task}, {method}, {round_trip} s")


def _missing(
    options: Namespace, keys: Sequence[str], wanted: product[tuple[object, ...]]
) -> list[tuple[object, ...]]:
    runs = store.read(options.json)
    return [each for each in wanted if not store.select(runs, **dict(zip(keys, each, strict=True)))]


if __name__ == "__main__":
    main()
