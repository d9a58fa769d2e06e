"""Finds the files that ``JsonLines`` wrote, and reads each into a table with a row for a record.

A job may be killed in mid-line and then append again, so whatever is no record is skipped and
counted. What a record lacks, and what is not finite, is NaN or an empty text. The files may
come from anybody, so their texts and names are made printable here.
"""

import glob
import gzip
import json
import sys
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from consensus_opt.cli.report.words import listed, printable
from consensus_opt.migrations.records import upgrade
from consensus_opt.worker.log.wording import counted

type Table = NDArray[Any]
"""Records as a structured array, with the names of ``RoundRecord``'s fields."""
type Column = NDArray[np.float64]
"""One field of a table. Without this type, mypy takes a minute for a nested call of NumPy."""

_REQUIRED = "step", "round", "exchanges", "bytes_sent", "wait_seconds"
_NUMBERS = (
    *_REQUIRED,
    *("distance", "target", "radius", "pull", "push", "share"),
    *("fastest_step", "slowest_step", "slowest_rank", "rank", "workers", "ranks_per_worker"),
    *("total_steps", "ddp_step_bytes", "seconds", "idle_seconds", "time", "started"),
    *("gradient_bytes", "quantization_error", "script_seconds", "loss"),
)
_TEXTS = "method", "limit", "new_method", "decision"
_COLUMNS = np.dtype([*((name, float) for name in _NUMBERS), *((name, object) for name in _TEXTS)])
_HOW_TO_RECORD = (
    'A run writes them with telemetry=JsonLines("rounds.jsonl") in ConsensusOptimizer, or with '
    '"telemetry": "rounds.jsonl" in the "consensus" block of a JSON, from its first round on.'
)


class File(NamedTuple):
    """The records of a file in the order of its lines, and the numbers of the skipped lines."""

    name: str
    table: Table
    skipped: list[int]


def read_all(given: Sequence[str]) -> tuple[list[File], list[str]]:
    """Return the files with records among paths, folders and patterns, and what was left out."""
    paths = {path.resolve(): path for pattern in given for path in _find(pattern)}
    files = []
    unused = []
    for path in paths.values():
        try:
            file = read(path)
        except (OSError, EOFError, zlib.error) as error:
            unused.append(printable(f"{path} ({error})"))
            continue
        if len(file.table):
            files.append(file)
        else:
            unused.append(f"{file.name} ({'something else' if file.skipped else 'empty'})")
    if not files:
        raise ValueError(
            f"there is no record of a round in {listed(unused)}; report takes JSON lines with the "
            f"keys {listed(_REQUIRED, 5)}. {_HOW_TO_RECORD}"
        )
    notes = [f"No records are in {listed(unused)}."] if unused else []
    if lines := [f"{file.name}:{line}" for file in files for line in file.skipped]:
        notes += [f"Skipped {counted(len(lines), 'unreadable line')}: {listed(lines)}."]
    return files, notes


def _find(given: str) -> list[Path]:
    path = Path(given).expanduser()
    matches = [path] if path.exists() else [*map(Path, glob.glob(str(path), recursive=True))]
    found = [match for match in matches if not match.is_dir()]
    for folder in filter(Path.is_dir, matches):
        found += [file for file in folder.rglob("*.jsonl*") if file.is_file()]
    if not found:
        what = "has no *.jsonl file" if matches else "matches no file"
        raise ValueError(
            f"{given} {what}; give files of records, their folder, or a pattern such as "
            f"'rounds-*.jsonl'. {_HOW_TO_RECORD}"
        )
    return sorted(found, key=lambda file: (len(str(file)), file))  # 2 comes before 10


def read(path: Path) -> File:
    """Read a file, which is compressed if its name ends in .gz."""
    skipped: list[int] = []
    with (gzip.open if path.suffix == ".gz" else open)(path, "rb") as lines:
        table = np.fromiter(_rows(lines, skipped), _COLUMNS)
    for name in _NUMBERS:
        table[name][np.isinf(table[name])] = np.nan
    table["bytes_sent"] += np.nan_to_num(table["gradient_bytes"])  # they crossed the link too
    upgrade(table)
    return File(printable(str(path)), table, skipped)


def _rows(lines: Iterable[bytes], skipped: list[int]) -> Iterator[tuple[Any, ...]]:
    """Yield the records, also one that a resumed job has appended to a torn line."""
    for number, line in enumerate(lines, 1):
        row = _row(line)
        if row is None and line.strip():
            skipped.append(number)
            row = _row(line[line.rfind(b"{") :])
        if row is not None:
            yield row


def _row(line: bytes) -> tuple[Any, ...] | None:
    try:
        record = json.loads(line, parse_int=float)
        numbers = [record.get(name) for name in _NUMBERS]
        is_record = all(0 <= value < 1e18 for value in numbers[: len(_REQUIRED)])
    except ValueError, AttributeError, TypeError, RecursionError:
        return None
    if not is_record or not {*map(type, numbers)} <= {float, bool, type(None)}:
        return None
    return *numbers, *(sys.intern(printable(str(record.get(name) or ""))) for name in _TEXTS)
