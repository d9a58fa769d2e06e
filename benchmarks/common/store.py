"""Runs that are kept in a JSON file, so that a measurement can be stopped and gone on with."""

import argparse
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing import get_context
from pathlib import Path
from typing import Any

Run = dict[str, Any]


def positive_int(text: str) -> int:
    """Read an option that counts something."""
    if not text.isdecimal() or int(text) < 1:
        wanted = "a whole number from 1 up, such as 4"
        raise argparse.ArgumentTypeError(f"{text!r} is not allowed; write {wanted}")
    return int(text)


def command_line(study: str, description: str, jobs: bool = True) -> argparse.ArgumentParser:
    """Return the parser of a study that keeps its runs."""
    parser = argparse.ArgumentParser(f"python -m benchmarks.{study}", description=description)
    parser.formatter_class, add = argparse.ArgumentDefaultsHelpFormatter, parser.add_argument
    add("--json", type=Path, default=Path(f"runs/{study}.json"), help="file of the results")
    if jobs:
        add("--jobs", type=positive_int, default=1, help="runs at a time, each on one core")
    return parser


def parse(
    parser: argparse.ArgumentParser, arguments: Sequence[str] | None = None
) -> argparse.Namespace:
    """Read the options of a measurement, and ``--kept``, which needs runs in the file."""
    parser.add_argument(
        "--kept", action="store_true", help="show all that the file holds, and make no run"
    )
    options = parser.parse_args(arguments)
    if options.kept and not read(options.json):
        results = f"benchmarks/results/{parser.get_default('json').name}"
        parser.error(
            f"--kept shows the runs that a file holds, and {options.json} holds none; leave --kept "
            f"out to make runs, or write --json {results}"
        )
    return options


def read(path: Path) -> list[Run]:
    """Return the runs that a file holds; none where there is no file."""
    return json.loads(path.read_text())["runs"] if path.exists() else []


def select(runs: Sequence[Run], **wanted: Any) -> list[Run]:
    """Return the runs that have these values."""
    return [run for run in runs if wanted.items() <= run.items()]


def write(path: Path, runs: Iterable[Run]) -> None:
    """Write all runs, one a line, in place of what the file held."""
    path.parent.mkdir(parents=True, exist_ok=True)
    lines = ",\n".join(json.dumps(run, allow_nan=False) for run in runs)
    partial = path.with_suffix(".partial")
    partial.write_text(f'{{"runs": [\n{lines}\n]}}\n')
    partial.replace(path)


def extend(
    options: argparse.Namespace, train: Callable[..., Any], calls: Sequence[Any], line: str
) -> list[Run]:
    """Add the run or runs of each call to the file, print `line` of each, and return all."""
    runs = read(options.json)
    for found in () if options.kept else make(train, calls, getattr(options, "jobs", 1)):
        for run in found if isinstance(found, list) else [found]:
            runs.append(run)
            write(options.json, runs)
            print(line.format(**run), flush=True)
    return runs


def make(train: Callable[..., Run], calls: Sequence[tuple[Any, ...]], jobs: int) -> Iterator[Run]:
    """Make runs, several at a time, and yield each result when it is there.

    With several jobs `train` must not be from a `__main__.py`, which they cannot import.
    """
    if jobs == 1:
        yield from (train(*call) for call in calls)
        return
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        try:
            for future in as_completed([pool.submit(train, *call) for call in calls]):
                yield future.result()
        finally:  # where one fails, the others would be made, and lost, before it is told
            pool.shutdown(cancel_futures=True)
