"""What a round costs, as a ratio to a bare all-reduce of one flat buffer of the same size.

    python -m benchmarks.rounds --ranks 2 4 --json runs/rounds.json

All contenders run interleaved, in the same processes, on ResNet-50's parameter shapes; each figure
is the median over the repetitions of the slowest rank's time. Beside time stand the bytes that were
sent, with the formula that they must equal, and the memory that a first round took on top of the
model's own. With ``--bandwidth 1Gbit``, as root, each rank is in a network namespace of its own and
behind a link of that speed (see :mod:`benchmarks.network`), as if it were a machine; otherwise all
of them share this one's loopback.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks import network
from benchmarks.common.measuring import be_a_rank, write_json
from benchmarks.rounds.runs import measure


def show(results: dict[str, dict[str, Any]], bandwidth: float | None) -> None:
    """Print one table for each number of ranks."""
    for ranks, rows in results.items():
        over = network.links(bandwidth)
        title = f"A round of ResNet-50's 25.6 M parameters, {ranks} ranks, gloo, {over}"
        table = Table(title=title)
        table.add_column("round")
        for column in ("ms", "ratio", "MB sent", "MB by formula", "extra memory, models"):
            table.add_column(column, justify="right")
        for name, row in rows.items():
            sent = ["-" if row[k] is None else f"{row[k] / 1e6:.1f}" for k in ("bytes", "formula")]
            numbers = [f"{1000 * row['seconds']:.0f}", f"{row['ratio']:.2f}", *sent]
            table.add_row(name, *numbers, f"{row['memory']:.2f}")
        Console().print(table)


def main() -> None:
    """Start the ranks and show what they measured; or be one of them."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 4], help="numbers of ranks")
    parser.add_argument("--repetitions", type=int, default=9, help="timings of each (at least 7)")
    network.add_bandwidth(parser)
    parser.add_argument("--json", type=Path, help="where to write the results")
    parser.add_argument("--rank-of", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank_of:
        be_a_rank(options.rank_of, partial(measure, options.repetitions))
        return
    arguments = [f"--repetitions={options.repetitions}"]
    everything = {
        str(ranks): network.among(ranks, "benchmarks.rounds", arguments, options.bandwidth)
        for ranks in options.ranks
    }
    show(everything, options.bandwidth)
    write_json(options.json, everything)


if __name__ == "__main__":
    main()
