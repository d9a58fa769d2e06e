"""The loss with BatchNorm statistics from one node's samples. See benchmarks/README.md.

Runs that the JSON file holds are not repeated, so a measurement can be stopped and resumed.
"""

from collections.abc import Sequence
from itertools import product

from benchmarks.common import cifar, report, store
from benchmarks.common.store import Run, select
from benchmarks.sync_batch_norm.runs import BATCH, train

NODE_BATCHES = BATCH, 32, 16, 8, 4, 2
SEEDS = range(4)


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the table."""
    options = store.parse(store.command_line("sync_batch_norm", __doc__, jobs=False), arguments)
    kept = store.read(options.json)
    wanted = () if options.kept else product(SEEDS, NODE_BATCHES)
    missing = [
        (size, seed) for seed, size in wanted if not select(kept, node_batch=size, seed=seed)
    ]
    split = cifar.load() if missing else None
    calls = [(split, *each) for each in missing]
    print(table(store.extend(options, train, calls, "{node_batch} samples, seed {seed}: {loss}")))


def differences(runs: Sequence[Run], node_batch: int, figure: str) -> list[float]:
    """Return for each seed how far a figure lies above that with the whole batch's statistics."""
    whole = {run["seed"]: run[figure] for run in select(runs, node_batch=BATCH)}
    return [run[figure] - whole[run["seed"]] for run in select(runs, node_batch=node_batch)]


def table(runs: Sequence[Run]) -> str:
    """Return the changes of the test loss and of the accuracy, as mean and spread over seeds."""
    rows = [
        [
            str(size),
            report.spread(differences(runs, size, "loss"), 3),
            report.spread(differences(runs, size, "accuracy")),
        ]
        for size in NODE_BATCHES[1:]
    ]
    return report.markdown(["samples on a node", "change of loss", "change of accuracy"], rows)


if __name__ == "__main__":
    main()
