"""Finds the files that ``JsonLines`` wrote, and reads each into a table with a row for a record.

A job may be killed in mid-line and then append again, so whatever is no record is skipped and
counted. What a record lacks, and what is not finite, is NaN or an empty text.
"""

from __future__ import annotations

import codecs
import glob
import gzip
import io
import json
import re
import sys
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from consensus_opt.cli.report.words import counted, listed
from consensus_opt.migrations.records import upgrade

Table: TypeAlias = NDArray[Any]
"""Records as a structured array, with the names of ``RoundRecord``'s fields."""

_REQUIRED = "step", "round", "exchanges", "bytes_sent", "wait_seconds"
_NUMBERS = (
    *_REQUIRED,
    *("distance", "target", "radius", "pull", "push", "pushed", "share", "is_awaited"),
    *("fastest_step", "slowest_step", "slowest_rank", "rank", "workers", "ranks_per_worker"),
    *("total_steps", "ddp_step_bytes", "seconds", "idle_seconds", "time", "started"),
    *("gradient_bytes", "quantization_error"),
)
_TEXTS = "distance_source", "method", "limit", "new_method", "decision"
_COLUMNS = np.dtype([*((name, float) for name in _NUMBERS), *((name, object) for name in _TEXTS)])
_IN_FOLDERS = "*.jsonl*", "*.ndjson*", "*rounds*.json"
_FLAT_OBJECT = re.compile(r"\{[^{}]*\}")
_DECODER = json.JSONDecoder(parse_int=float)
_PATIENCE = 1 << 20
"""A file is left after so many characters without a record: it may be a checkpoint."""
_HOW_TO_RECORD = (
    'A run writes them with telemetry=JsonLines("rounds.jsonl") in ConsensusOptimizer, or with '
    '"telemetry": "rounds.jsonl" in the "consensus" block of a JSON, from its first round on.'
)


class File(NamedTuple):
    """The records of a file in the order of its lines, and the numbers of lines that are none."""

    name: str
    table: Table
    skipped: list[int]


def read_all(given: Sequence[str]) -> tuple[list[File], list[str]]:
    """Return the files with records among paths, folders and patterns, and what was left out."""
    paths = {path.resolve(): path for each in given for path in _find(each)}
    files = []
    unused = []
    for path in paths.values():
        try:
            file = read(path)
        except OSError as error:
            unused.append(f"{path} ({error.strerror or error})")
            continue
        if len(file.table):
            files.append(file)
        else:
            unused.append(f"{path} ({'something else' if file.skipped else 'empty'})")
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
    found = [each for each in matches if not each.is_dir()]
    for folder in filter(Path.is_dir, matches):
        found += [each for name in _IN_FOLDERS for each in folder.rglob(name) if each.is_file()]
    if not found:
        what = "has no *.jsonl file" if matches else "matches no file"
        raise ValueError(
            f"{given} {what}; give files of records, their folder, or a pattern such as "
            f"'rounds-*.jsonl'. {_HOW_TO_RECORD}"
        )
    return sorted(found, key=lambda each: (len(str(each)), each))  # 2 comes before 10


def read(path: Path) -> File:
    """Read a file in UTF-8 or UTF-16, which may be compressed with gzip."""
    skipped: list[int] = []
    with open(path, "rb") as raw:
        data: Any = gzip.GzipFile(fileobj=raw) if raw.peek(2)[:2] == b"\x1f\x8b" else raw
        table = np.fromiter(_rows(_lines(data), skipped), _COLUMNS)
    for name in _NUMBERS:
        table[name][np.isinf(table[name])] = np.nan
    table["bytes_sent"] += np.nan_to_num(table["gradient_bytes"])  # they crossed the link too
    upgrade(table)
    return File(str(path), table, skipped)


def _lines(data: Any) -> Iterator[str]:
    with suppress(EOFError, zlib.error):  # an archive that was cut short
        is_wide = data.peek(2)[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
        with io.TextIOWrapper(data, "utf-16" if is_wide else "utf-8-sig", "replace") as text:
            yield from _while_promising(text)


def _while_promising(text: io.TextIOBase) -> Iterator[str]:
    """Yield all lines if a record comes soon, and otherwise only the first ones."""
    unread = _PATIENCE
    while unread and (line := text.readline(unread)):
        if '"bytes_sent"' in line:
            yield line if line.endswith("\n") else line + text.readline()
            yield from text
            return
        unread -= len(line)
        yield line


def _rows(lines: Iterable[str], skipped: list[int]) -> Iterator[tuple[Any, ...]]:
    """Yield the records; also those behind a torn line or a prefix, and those of a JSON array."""
    parsed = ((_row(line), number, line) for number, line in enumerate(lines, 1))
    for are_records, group in groupby(parsed, key=lambda each: each[0] is not None):
        if are_records:
            yield from (row for row, _, _ in group if row)
        else:
            _, numbers, texts = zip(*group, strict=True)
            yield from _salvage("".join(texts), numbers[0], skipped)


def _salvage(text: str, first_line: int, skipped: list[int]) -> list[tuple[Any, ...]]:
    rows = []

    def take(match: re.Match[str]) -> str:
        if (row := _row(match[0])) is None:
            return match[0]
        rows.append(row)
        return "\n" * match[0].count("\n")

    left = enumerate(_FLAT_OBJECT.sub(take, text).split("\n"), first_line)
    skipped += [number for number, line in left if line.strip("[], \t\ufeff")]
    return rows


def _row(text: str) -> tuple[Any, ...] | None:
    try:
        record = _DECODER.decode(text)
        values = map(record.get, _NUMBERS)  # a tool that rewrites logs may have quoted them
        numbers = [float(each) if isinstance(each, str) else each for each in values]
        is_record = all(0 <= value < 1e18 for value in numbers[: len(_REQUIRED)])
    except (ValueError, AttributeError, TypeError, RecursionError):
        return None
    if not is_record or not {*map(type, numbers)} <= {float, bool, type(None)}:
        return None
    return *numbers, *(sys.intern(str(record.get(name) or "")) for name in _TEXTS)
