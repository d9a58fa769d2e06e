"""Timing between ranks: interleaved, the slowest rank counts, medians of several."""

import argparse
import json
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.common.launchers import run
from consensus_opt.transports import Transport

Action = Callable[[], Any]


def slowest(transport: Transport, action: Action) -> float:
    """Seconds that the slowest rank takes, from a common start; a collective call."""
    transport.gather(torch.zeros(1))
    start = time.perf_counter()
    action()
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
    return float(transport.gather(torch.tensor([time.perf_counter() - start])).max())


def medians(
    transport: Transport, actions: Mapping[str, Action], repetitions: int, warm_up: int = 0
) -> dict[str, float]:
    """Median seconds of each action, all of them in turn; a collective call."""
    times: dict[str, list[float]] = {name: [] for name in actions}
    for turn in range(warm_up + repetitions):
        for name, action in actions.items():
            elapsed = slowest(transport, action)
            if turn >= warm_up:
                times[name].append(elapsed)
    return {name: statistics.median(found) for name, found in times.items()}


def command_line(study: str, description: str) -> argparse.ArgumentParser:
    """Return the parser of a study that starts its own ranks, which get `--rank-of`."""
    parser = argparse.ArgumentParser(f"python -m benchmarks.{study}", description=description)
    parser.add_argument("--json", type=Path, help="where to write the results")
    parser.add_argument("--rank-of", type=Path, help=argparse.SUPPRESS)
    return parser


def be_a_rank(file: Path, measure: Callable[[], Any], timeout: float = 120) -> None:
    """Measure as one of torchrun's or a namespace's ranks; rank 0 writes what it found."""
    dist.init_process_group("gloo", timeout=timedelta(seconds=timeout))
    found = measure()
    if dist.get_rank() == 0:
        file.write_text(json.dumps(found))
    dist.barrier()
    dist.destroy_process_group()


def on_ranks(size: int, function: Callable[..., None], *arguments: Any) -> None:
    """Call a function in new processes of one gloo group, which print to this terminal."""
    with tempfile.TemporaryDirectory() as folder:
        shared = (size, f"file://{folder}/store", function, arguments)
        torch.multiprocessing.spawn(_one_of_them, shared, size)


def _one_of_them(
    rank: int, size: int, address: str, function: Callable[..., None], arguments: Any
) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", address, rank=rank, world_size=size)
    function(*arguments)
    dist.barrier()
    dist.destroy_process_group()


def write_json(file: Path | None, content: Any) -> None:
    """Write results to the file that was asked for, if one was."""
    if file:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(content, indent=1) + "\n")


def among_ranks(
    kind: str,
    ranks: int,
    module: str,
    arguments: Sequence[str],
    timeout: float = 540,
    environment: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """Run a module under a launcher and return what its rank 0 wrote to the file `--rank-of`.

    Raises:
        RuntimeError: A rank failed, or they were not done in time; with what was printed.
    """
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "results.json")
        run(kind, ranks, module, [*arguments, f"--rank-of={file}"], timeout, environment).checked()
        return json.loads(file.read_text())
