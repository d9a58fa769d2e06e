"""Every method of the package on one small task. See benchmarks/README.md.

    python -m benchmarks.methods --json benchmarks/results/methods.json --kept

16 simulated workers learn digits: with a fifth of the labels redrawn at random, and with right
labels, but non-IID data, where each worker has images of one or two digits alone. Nothing is tuned
for a method. Runs that the file already holds are not repeated; `--kept` shows what it holds, as
the table of the documentation.
"""

import sys
from collections.abc import Sequence
from typing import Any

from benchmarks.common import store
from benchmarks.common.report import markdown, spread
from benchmarks.common.store import positive_int
from benchmarks.methods.runs import DATA, METHODS, train, wanted


def table(runs: Sequence[dict[str, Any]]) -> str:
    """Return one row for each method: accuracies in %, and bytes against `local_sgd(1)`."""
    most = max((run["bytes"] for run in runs if run["name"] == next(iter(METHODS))), default=0)
    rows = []
    for name in METHODS:
        own = [run for run in runs if run["name"] == name]
        if not own:
            continue
        cells = [spread([100 * r["accuracy"] for r in own if r["data"] == data]) for data in DATA]
        sent = f"{own[0]['bytes'] / most:.0%}" if most else ""
        rows.append([f"`{name}`", *cells, sent])
    return markdown(["method", "random labels", "non-IID data", "bytes"], rows)


def main(arguments: Sequence[str] | None = None) -> int:
    """Make the runs that are missing, then print the table."""
    parser = store.command_line("methods", __doc__)
    parser.add_argument("--seeds", type=positive_int, default=3, help="runs of each")
    options = store.parse(parser, arguments)
    done = {(run["name"], run["data"], run["seed"]) for run in store.read(options.json)}
    missing = [key for key in wanted(options.seeds) if key not in done]
    print(table(store.extend(options, train, missing, "{name}, {data}: {accuracy:.1%}")))
    return 0


if __name__ == "__main__":
    sys.exit(main())
