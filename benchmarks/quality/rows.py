"""Which runs the benchmark consists of, and which of them a file lacks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import NamedTuple

from benchmarks.common.store import Run, select
from benchmarks.quality.runs import DDP, EIGHT_BITS, FOUR_BITS, LINE, ddp_workers

SEEDS = (3, 4, 5)
"""No default of the package is chosen on these."""
RING = 'controlled_streaming(topology="ring")'
TOLERANT = "controlled_streaming(tolerance=2)"
CLOSER = "controlled_streaming(tolerance=0.7)"
CLOSEST = "controlled_streaming(tolerance=0.5)"
IN_STEPS = "controlled_streaming(target=2.45)"
"""For Adam with 2 workers, the default rule of 0.3.0.dev0."""
NO_WAITING = "controlled_streaming(max_exchanges=0)"
EVEN = "a fixed, even share, at about the bytes of LINE"
WHOLE_EXCHANGE = 34 / 1024
"""The bytes of one exchange of the whole model, as a share of DDP's."""
Call = tuple[str, int, str, int]
"""A task, its workers, a method and a seed."""


class Row(NamedTuple):
    """Methods that are compared with DDP on the first `seeds` of the seeds; by default on all."""

    task: str
    workers: int
    methods: tuple[str, ...] = (LINE,)
    seeds: int | None = None


ROWS = (
    Row("adamw", 2),
    Row("adamw", 8, (LINE, EVEN)),
    Row("adamw", 32),
    Row("adamw", 64, seeds=2),
    Row("subclass", 8),
    Row("muon", 2, seeds=1),
    Row("muon", 8, (LINE, CLOSER, TOLERANT)),
    Row("muon", 8, (NO_WAITING,), seeds=1),
    Row("lamb", 8),
    Row("adafactor", 8),
    Row("rmsprop", 8),
    Row("lora", 8),
    Row("word2vec", 8),
    Row("diffusion", 8),
    Row("lion", 8),
    Row("cnn-sgd", 8),
    Row("cnn-adamw-sorted", 8, (LINE, 'local_sgd(4, state="control_variates")'), seeds=1),
    Row("cnn-sgd-sorted", 8, (LINE, 'local_sgd(1, compress="int8")'), seeds=1),
    Row("nadam", 8, seeds=2),
    Row("adamax", 8, (LINE, CLOSER), seeds=2),
    Row("adadelta", 8, seeds=2),
    Row("lars", 8, seeds=2),
    Row("language-model", 2, (LINE, IN_STEPS)),
    Row("language-model", 8),
    Row("language-model", 8, (RING,), seeds=1),
    Row("resnet", 8, (LINE, CLOSEST, EVEN)),
    Row("resnet", 8, (RING,), seeds=1),
    Row("wide-resnet", 8, (LINE, EVEN), seeds=2),
    Row("distilgpt2", 2),
)
QUANTIZED_ROWS = (
    *(Row(task, n, (FOUR_BITS,)) for task, n in dict.fromkeys(row[:2] for row in ROWS)),
    Row("vit", 8, (FOUR_BITS,)),
    Row("muon", 8, (EIGHT_BITS,)),
)


def chosen(tasks: Sequence[str], workers: Sequence[int], methods: Sequence[str]) -> list[Row]:
    """Return the rows of these tasks, and further ones for `methods` and for other `workers`."""
    rows = [row for row in (*ROWS, *QUANTIZED_ROWS) if row.task in tasks]
    rows = [row for row in rows if not workers or row.workers in workers]
    listed = [row[:2] for row in rows]
    rows += [Row(task, n) for task in tasks for n in workers if (task, n) not in listed]
    cells = dict.fromkeys(row[:2] for row in rows)
    return rows + [Row(*cell, tuple(methods)) for cell in cells if methods]


def simulated(runs: Sequence[Run], **wanted: object) -> list[Run]:
    """Return the runs with these values that were not made on real ranks."""
    return [run for run in select(runs, **wanted) if not run.get("real")]


def even_share(runs: Sequence[Run], row: Row, seeds: Sequence[int]) -> str | None:
    """Return the method that `EVEN` stands for; None without runs of control.

    It waits if most steps of control did. A share that has runs already is kept while its bytes
    are within a tenth of control's, so that a further seed does not start a new row.
    """
    own = [run for run in simulated(runs, task=row.task, workers=row.workers) if "bytes" in run]
    if not (controlled := [run for run in select(own, method=LINE) if run["seed"] in seeds]):
        return None
    sent, waits = (fmean(run[key] for run in controlled) for key in ("bytes", "waits"))
    for run in own:
        is_alike = abs(run["bytes"] / sent - 1) < 0.1 and (run["waits"] > 0.5) == (waits > 0.5)
        if is_alike and run["method"].startswith(("controlled_streaming(share=", "even(")):
            return run["method"]
    share = round(sent / WHOLE_EXCHANGE, 2)
    return f"even({share})" if waits > 0.5 else f"controlled_streaming(share={min(share, 1)})"


def calls(runs: Sequence[Run], rows: Sequence[Row], seeds: Sequence[int]) -> Iterator[Call]:
    """Yield the runs of some rows; those of `EVEN` once `runs` has control's."""
    for row in rows:
        methods = [even_share(runs, row, seeds) if each == EVEN else each for each in row.methods]
        for seed in seeds[: row.seeds]:
            for method in DDP, *filter(None, methods):
                workers = ddp_workers(row.task, row.workers) if method == DDP else row.workers
                yield row.task, workers, method, seed


def missing(
    runs: Sequence[Run], rows: Sequence[Row], seeds: Sequence[int], real: bool = False
) -> list[Call]:
    """Return the calls that `runs` lack, each once. DDP is always simulated."""
    own = select(runs, real=True) if real else simulated(runs)
    made = {(run["task"], run["workers"], run["method"], run.get("seed")) for run in own}
    wanted = dict.fromkeys(calls(runs, rows, seeds))
    return [call for call in wanted if call not in made and not (real and call[2] == DDP)]
