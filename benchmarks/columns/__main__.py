"""What column scales do for quantized gradients, and what they cost. See benchmarks/README.md.

Runs that the JSON file holds are not repeated. The pretrained models come from Hugging Face.
"""

from collections.abc import Sequence
from itertools import product
from statistics import fmean
from typing import NamedTuple

import torch

from benchmarks.columns import units, updates
from benchmarks.common import report, shapes, store
from benchmarks.common.store import Run, select
from consensus_opt.gradient_sync.layout import Gradient, Layout, Place


class Cluster(NamedTuple):
    nodes: int
    ranks_per_node: int


CLUSTERS = Cluster(2, 1), Cluster(2, 8), Cluster(4, 8), Cluster(8, 8)
ERRORS = "together", "median matrix", "worst matrix", "median vector"


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the runs that are missing, then print the tables."""
    parser = store.command_line("columns", __doc__)
    models = list(updates.TASKS)
    parser.add_argument("--models", nargs="*", choices=models, default=models, help="pretrained")
    options = store.parse(parser, arguments)
    runs = store.read(options.json)
    calls = product(units.TABLES, units.METHODS, units.SEEDS)
    missing = [
        (task, method, seed)
        for task, method, seed in calls
        if not select(runs, task=task, method=method, seed=seed)
    ]
    store.extend(options, units.train, missing, "{task}, {method}, seed {seed}: loss {loss}")
    lacking = [(name,) for name in options.models if not select(runs, task=name)]
    runs = store.extend(options, updates.measure, lacking, "{task}, {variant}: {together}")
    print(losses(runs), errors(runs, "all"), errors(runs, "sample"), headers(), sep="\n\n")


def losses(runs: Sequence[Run]) -> str:
    """Return how far each method ends above DDP's loss, and the error that it logs."""
    rows = []
    for name in units.TABLES:
        if not select(runs, task=name):
            continue
        ddp, *others = (select(runs, task=name, method=each) for each in units.METHODS)
        exact = _mean(ddp, "loss")
        cells = (
            f"{_mean(each, 'loss') / exact - 1:+.1%} ({_mean(each, 'logged error'):.0%})"
            for each in others
        )
        rows.append([name, f"{exact:.3f}", *cells])
    headings = "inputs and layer", "DDP's loss", "default", "without column scales", "`bits=8`"
    return report.markdown(headings, rows)


def errors(runs: Sequence[Run], parameters: str) -> str:
    """Return the errors of the summed updates, of "all" parameters or of the "sample"."""
    rows = [
        [run["task"], run["variant"], *(f"{run[key]:.1%}" for key in ERRORS)]
        for run in select(runs, parameters=parameters)
    ]
    return report.markdown(("model", "codec", *ERRORS), rows)


def headers() -> str:
    """Return the share of the bytes between nodes that the column scales take."""
    rows = []
    for name, of_model in ("ResNet-50", shapes.resnet50()), ("ViT-B", shapes.vit_b()):
        tensors = (torch.empty(shape, device="meta") for shape in of_model)
        gradients = tuple(Gradient.of(str(i), each) for i, each in enumerate(tensors))
        rows.append([name, *(f"{header_share(gradients, *each):.1%}" for each in CLUSTERS)])
    return report.markdown(["model", *(f"{nodes} x {ranks}" for nodes, ranks in CLUSTERS)], rows)


def header_share(gradients: tuple[Gradient, ...], nodes: int, ranks: int) -> float:
    """Return the share of header rows in the messages of one node."""
    codecs = Layout(gradients, 4, Place(nodes, 0, ranks, 0), updates.CPU).codecs
    return 1 - sum(each.blocks for each in codecs) / sum(each.rows for each in codecs)


def _mean(runs: Sequence[Run], key: str) -> float:
    return fmean(run[key] for run in runs) if runs else float("nan")


if __name__ == "__main__":
    main()
