"""Workers whose data differ: the cosine that `auto()` measures, and what streaming then loses."""

import re
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from statistics import fmean
from typing import NamedTuple

import torch
from torch import Generator

from benchmarks.common import report
from benchmarks.common.store import Run, select
from benchmarks.common.tasks import Batch
from benchmarks.quality import data, runs
from benchmarks.quality.tasks import TASKS
from benchmarks.quality.training import Stacked, Training, fit
from consensus_opt import ConsensusOptimizer, RoundRecord, StackedTransport, auto
from consensus_opt.rounds.monitoring.data_skew import STEPS

SOURCES = "code and prose"
SEED = 0
_COSINE_SEEDS = 0, 1, 2


class Cell(NamedTuple):
    """Each worker draws the share `own` of its samples from its own classes, or its own source."""

    task: str
    workers: int
    own: float


CHOOSING = [Cell("cnn-adamw", 8, own) for own in (0, 0.25, 0.5, 0.75, 1)]
"""The threshold was chosen on these."""
JUDGING = [
    *(Cell("cnn-sgd", 8, own) for own in (0, 0.5, 1)),
    *(Cell("cnn-adamw", 2, own) for own in (0, 0.25, 0.5, 1)),
    *(Cell(SOURCES, workers, own) for workers in (2, 8) for own in (0, 1)),
]


def _by_source(slices: int, count: int, generator: Generator) -> Batch:
    """The first half of the samples is code, and the second one prose; one slice mixes them."""
    halves = [data.draw(each, 1, count // 2, generator) for each in (data.code, data.prose)]
    x, y = map(torch.cat, zip(*halves, strict=True))
    order = torch.randperm(count, generator=generator) if slices == 1 else torch.arange(count)
    return x[order], y[order]


def _of_both_sources() -> Batch:
    x, y = zip(data.code().held_out, data.prose().held_out, strict=True)
    return torch.cat(x), torch.cat(y)


def _mixed(task: Training, own: float, slices: int, count: int, generator: Generator) -> Batch:
    x, y = task.draw(slices, count, generator)
    any_x, any_y = task.draw(1, count, generator)
    is_any = torch.rand(count, generator=generator) >= own
    x[is_any], y[is_any] = any_x[is_any], any_y[is_any]
    return x, y


def training_of(cell: Cell) -> Training:
    by_source = replace(TASKS["adamw"], draw=_by_source, held_out=_of_both_sources)
    task = by_source if cell.task == SOURCES else TASKS[cell.task]
    return replace(task, draw=partial(_mixed, task, cell.own), is_sorted=True)


def cosine(cell: Cell, seed: int) -> float:
    """Return the cosine in the first decision of `auto()`."""
    training = training_of(cell)
    torch.manual_seed(seed)
    workers = Stacked(training, training.model(), cell.workers)
    workers.is_averaged_later = lambda: True
    records: list[RoundRecord] = []
    (inner,) = workers.optimizers()
    transport = StackedTransport(cell.workers)
    with runs.Warnings().listening():
        optimizer = ConsensusOptimizer(
            inner, auto(link=1), transport=transport, telemetry=records.append
        )
        list(fit(workers, [optimizer], islice(training.batches(seed, cell.workers), STEPS + 2)))
        optimizer.log_summary()
    return float(re.search(r"cosine of (\S+)\)", records[-1].decision)[1])


def measure(cell: Cell, steps: int | None = None) -> Run:
    """Return the cosines of a cell, and the results of exact gradients and of streaming."""
    training = training_of(cell)
    training = replace(training, steps=steps or training.steps)
    found = {**cell._asdict(), "cosines": [cosine(cell, seed) for seed in _COSINE_SEEDS]}
    for name, method in ("exact", "quantized_gradients(bits=32)"), ("streamed", runs.LINE):
        torch.manual_seed(SEED)
        with runs.without_denormals():
            run = runs.train_with(training, cell.workers, runs.recipe(method), SEED)
        found[name] = {key: run[key] for key in ("loss", "accuracy") if key in run}
    return found


def table(found: Sequence[Run]) -> str:
    rows = []
    for cell in (*CHOOSING, *JUDGING):
        for run in select(found, **cell._asdict()):
            streamed, exact = run["streamed"], run["exact"]
            gap = f"{streamed['loss'] - exact['loss']:+.3f}"
            if "accuracy" in exact:
                gap += f"; {streamed['accuracy'] - exact['accuracy']:+.1f} points"
            name = cell.task + " (chose the threshold)" * (cell in CHOOSING)
            mean = f"{fmean(run['cosines']):.2f}"
            rows.append([name, str(cell.workers), f"{cell.own:g}", mean, gap])
    headings = "task", "workers", "own share", "cosine", "streaming minus DDP"
    return report.markdown(headings, rows)
