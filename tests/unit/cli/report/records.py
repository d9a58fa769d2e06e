"""Records for the report's tests: of simulated trainings, written by formula, and kept samples.

``samples/0.1.0`` and ``0.2.0`` were written by those releases: 24 steps of ``Linear(99, 10)`` on 4
ranks, where in ``local_sgd`` rank 1 slept three times as long. ``samples/slow_rank`` holds 300
steps of ``controlled_streaming()`` on 4 ranks, where rank 2 slept twice as long from step 150 on.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from consensus_opt import Method, RoundRecord
from consensus_opt.cli.report import files, run, text
from tests.support.problems import random_rows, stacked

SAMPLES = Path(__file__).with_name("samples")
_ROUND = RoundRecord(
    *(0, 0, 1, 0.0, "exact", None, None, 1.0, 0.0, False, 1000, 0.0, 0.1, 0.1, 0),
    is_awaited=True,
    method="local_sgd",
    workers=2,
    ranks_per_worker=1,
    ddp_step_bytes=1000,
)


def said(*paths: Path) -> str:
    """The report's sentences, in one line."""
    found, notes = files.read_all([*map(str, paths)])
    return " ".join(text.report(run.join(found), notes).split())


def simulated(method: Method, steps: int = 40, n: int = 8, **options: Any) -> list[RoundRecord]:
    records: list[RoundRecord] = []
    rows = random_rows(1, 4096).repeat(n, 1)
    x, optimizer = stacked(rows, method, lr=0.01, telemetry=records.append, **options)
    for step in range(steps):
        x.grad = random_rows(n, 4096, seed=step)
        optimizer.step()
    return records


def by_formula(
    rounds: Iterable[int], rank: int = 0, started: float = 1e9, idle: float = 0.0, **fields: Any
) -> list[RoundRecord]:
    """Rounds of ``local_sgd(4)`` whose steps take 0.1 s, and which wait ``idle`` seconds."""
    fields = {"wait_seconds": idle, "idle_seconds": idle, "seconds": 0.4 + idle, **fields}
    first = replace(_ROUND, rank=rank, started=started + rank / 100, **fields)
    return [
        replace(first, step=4 * r, round=r, time=started + i * fields["seconds"])
        for i, r in enumerate(rounds, 1)
    ]


def lines(records: Iterable[RoundRecord]) -> str:
    return "".join(f"{json.dumps(asdict(record))}\n" for record in records)


def write(path: Path, *records: Iterable[RoundRecord]) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(map(lines, records)))
    return path
