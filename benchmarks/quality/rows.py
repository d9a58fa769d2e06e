"""Which runs the benchmark consists of, and which of them a file lacks."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from benchmarks.common.store import Run, select
from benchmarks.quality.runs import (
    DDP,
    EIGHT_BITS,
    FACTORS,
    FOUR_BITS,
    LINE,
    LOW_RANK,
    TWO_BITS,
    ddp_workers,
)
from benchmarks.quality.tasks import UNTUNED

SEEDS = (3, 4, 5)
"""No default of the package is chosen on these."""
RING = 'controlled_streaming(topology="ring")'
TOLERANT = "controlled_streaming(tolerance=2)"
Call = tuple[str, int, str, int]
"""A task, its workers, a method and a seed."""


class Row(NamedTuple):
    """Methods that are compared with DDP on the first `seeds` of the seeds; by default on all."""

    task: str
    workers: int
    methods: tuple[str, ...] = (LINE,)
    seeds: int | None = None


ROWS = (
    Row("adamw-short", 2),
    Row("adamw", 2, (LINE, TOLERANT)),
    Row("make-run", 2),
    Row("adamw", 8, (LINE, TOLERANT)),
    Row("muon", 2),
    Row("muon", 8, (LINE, TOLERANT)),
    Row("lamb", 8),
    Row("adamax", 8),
    Row("rmsprop-momentum", 8),
    Row("adamw", 32, seeds=2),
    Row("adamw", 64, seeds=2),
    Row("subclass", 8, seeds=1),
    Row("adafactor", 8),
    Row("rmsprop", 8),
    Row("lora", 8),
    Row("word2vec", 8, seeds=2),
    Row("diffusion", 8, seeds=2),
    Row("lion", 8),
    Row("cnn-sgd", 8),
    Row("cnn-adamw-sorted", 8, (LINE, 'local_sgd(4, state="control_variates")'), seeds=1),
    Row("cnn-sgd-sorted", 8, (LINE, 'local_sgd(1, compress="int8")'), seeds=1),
    Row("nadam", 8, seeds=2),
    Row("adadelta", 8, seeds=2),
    Row("lars", 8, seeds=2),
    Row("language-model", 2),
    Row("language-model", 8, (LINE, RING), seeds=1),
    Row("resnet", 8, seeds=2),
    Row("resnet", 8, (RING,), seeds=1),
    Row("wide-resnet", 8, seeds=2),
    Row("distilgpt2", 2, seeds=1),
)
QUANTIZED_ROWS = (
    *(Row(task, n, (FOUR_BITS,)) for task, n in dict.fromkeys(row[:2] for row in ROWS)),
    Row("vit", 8, (FOUR_BITS,)),
    Row("muon", 8, (EIGHT_BITS,)),
    *(Row(task, 8, (TWO_BITS,), seeds=2) for task in ("adamw", "muon", "cnn-sgd", "lars")),
)
LOW_RANK_ROWS = tuple(
    Row(task, 2, (LOW_RANK,), seeds=2) for task in dict.fromkeys(row.task for row in QUANTIZED_ROWS)
)
FACTOR_WORKERS = 2, 8
FACTOR_TASKS = (*dict.fromkeys(row.task for row in QUANTIZED_ROWS), *UNTUNED)
FACTOR_ROWS = tuple(Row(task, n, (FACTORS,)) for task in FACTOR_TASKS for n in FACTOR_WORKERS)


def chosen(tasks: Sequence[str], workers: Sequence[int], methods: Sequence[str]) -> list[Row]:
    """Return the rows of these tasks, and further ones for `methods` and for other `workers`."""
    known = *ROWS, *QUANTIZED_ROWS, *LOW_RANK_ROWS
    rows = [row for row in known if row.task in tasks]
    rows = [row for row in rows if not workers or row.workers in workers]
    listed = [row[:2] for row in rows]
    rows += [Row(task, n) for task in tasks for n in workers if (task, n) not in listed]
    cells = dict.fromkeys(row[:2] for row in rows)
    return rows + [Row(*cell, tuple(methods)) for cell in cells if methods]


def simulated(runs: Sequence[Run], **wanted: object) -> list[Run]:
    """Return the runs with these values that were not made on real ranks."""
    return [run for run in select(runs, **wanted) if not run.get("real")]


def calls(rows: Sequence[Row], seeds: Sequence[int]) -> Iterator[Call]:
    """Yield the runs of some rows."""
    for row in rows:
        for seed in seeds[: row.seeds]:
            for method in DDP, *row.methods:
                workers = ddp_workers(row.task, row.workers) if method == DDP else row.workers
                yield row.task, workers, method, seed


def missing(
    runs: Sequence[Run], rows: Sequence[Row], seeds: Sequence[int], real: bool = False
) -> list[Call]:
    """Return the calls that `runs` lack, each once. DDP is always simulated."""
    own = select(runs, real=True) if real else simulated(runs)
    made = {(run["task"], run["workers"], run["method"], run.get("seed")) for run in own}
    wanted = dict.fromkeys(calls(rows, seeds))
    return [call for call in wanted if call not in made and not (real and call[2] == DDP)]
