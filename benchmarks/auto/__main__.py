"""Which data `auto()` takes for unequal, and what streaming loses on them. See docs/results.md.

    python -m benchmarks.auto --json benchmarks/results/auto.json --kept

Without --kept it makes the runs that the file lacks, which needs CIFAR-10.
"""

from collections.abc import Sequence

from benchmarks.auto import skew
from benchmarks.common import cifar, store


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the table."""
    parser = store.command_line("auto", __doc__)
    options = store.parse(parser, arguments)
    if not options.kept:
        if reason := cifar.obstacle():
            parser.error(reason)
        runs = store.read(options.json)
        cells = (*skew.CHOOSING, *skew.JUDGING)
        missing = [(cell,) for cell in cells if not store.select(runs, **cell._asdict())]
        store.extend(options, skew.measure, missing, "{task}, {workers} workers, {own}: done")
    print(skew.table(store.read(options.json)))


if __name__ == "__main__":
    main()
