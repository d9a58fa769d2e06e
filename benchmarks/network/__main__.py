"""Predicted times of exchanges against real ones, over links of a known speed.

    python -m benchmarks.network --json runs/network.json          (as root, with iproute2)

Times are the fastest of the repetitions, because whatever else runs on the machine only adds time;
the latency is that of an exchange of one value.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from benchmarks import network
from benchmarks.common import report
from benchmarks.common.measuring import be_a_rank, command_line, slowest, write_json
from consensus_opt.cli import units
from consensus_opt.cli.planner import all_reduce_seconds
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.topology import MixingMatrix, OnePeerExponential, Ring

WITHIN = 0.25
_WORDS = {"ring": Ring(), "one peer": OnePeerExponential()}


def measure(values: int, repetitions: int) -> dict[str, Any]:
    """Time exchanges and an all-reduce of ``values`` fp32 numbers; a collective call."""
    transport = TorchTransport(timeout=60.0)
    n, one, flat = transport.size, torch.zeros(1), torch.randn(values)

    def exchange(what: str, data: torch.Tensor) -> Callable[[int], None]:
        graph = _WORDS[what]
        return lambda turn: transport.exchange(data, graph.mixing(n, turn))

    contenders = {what: exchange(what, flat) for what in _WORDS}
    contenders["all-reduce"] = lambda turn: transport.mean(flat)
    small = exchange("one peer", one)
    latencies = [slowest(transport, partial(small, turn)) for turn in range(30)]
    seconds: dict[str, list[float]] = {what: [] for what in contenders}
    for turn in range(repetitions):
        for what, run in contenders.items():
            seconds[what].append(slowest(transport, partial(run, turn)))
    return {"latency": statistics.median(latencies), "seconds": seconds}


def exchange_seconds(mixing: MixingMatrix, size: float, bandwidth: float, latency: float) -> float:
    """Return the seconds of one exchange: of its busiest worker, whose messages share its link."""
    links = [len(peers) for m in range(mixing.n) for peers in (mixing.receives(m), mixing.sends(m))]
    return latency + max(links) * size / bandwidth


def compare(
    n: int, bandwidth: float, values: int, measured: dict[str, Any]
) -> list[dict[str, Any]]:
    """Put predictions beside what was measured on n workers."""
    link, size = (bandwidth, measured["latency"]), 4 * values
    predicted = {w: exchange_seconds(g.mixing(n), size, *link) for w, g in _WORDS.items()}
    predicted["all-reduce"] = all_reduce_seconds(n, size, *link)
    return [
        {
            "workers": n,
            "bandwidth": bandwidth,
            "latency": measured["latency"],
            "bytes": size,
            "what": what,
            "predicted": predicted[what],
            "measured": min(times),
            "all": times,
            "error": min(times) / predicted[what] - 1,
        }
        for what, times in measured["seconds"].items()
    ]


def show(rows: Sequence[dict[str, Any]]) -> None:
    """Print the comparison."""
    size = units.scaled(rows[0]["bytes"], "B")
    title, cells = f"An exchange of {size}, between network namespaces, gloo", []
    headings = ("what", "workers", "link each way", "predicted, s", "measured, s", "error")
    for row in rows:
        numbers = (f"{row['predicted']:.3f}", f"{row['measured']:.3f}", f"{row['error']:+.1%}")
        link = units.scaled(8 * row["bandwidth"], "bit/s")
        cells.append([row["what"], str(row["workers"]), link, *numbers])
    report.show(report.table(title, headings, cells))


def main(line: Sequence[str] | None = None) -> int:
    """Measure in namespaces and compare; or be one of the ranks."""
    options = _options(line)
    if options.rank_of:
        be_a_rank(options.rank_of, partial(measure, options.params, options.repetitions))
        return 0
    if reason := network.obstacle():
        print(f"SKIPPED, nothing was measured: {reason}")
        write_json(options.json, {"skipped": reason})
        return 0
    rows = []
    arguments = [f"--params={options.params}", f"--repetitions={options.repetitions}"]
    for n in options.workers:
        for bandwidth in options.bandwidths:
            measured = network.among(n, bandwidth, "benchmarks.network", arguments)
            rows += compare(n, bandwidth, options.params, measured)
    show(rows)
    worst = max(abs(row["error"]) for row in rows)
    print(f"largest error {worst:.1%}, allowed {WITHIN:.0%}")
    write_json(options.json, {"largest_error": worst, "allowed": WITHIN, "rows": rows})
    return int(worst > WITHIN)


def _options(line: Sequence[str] | None) -> argparse.Namespace:
    parser = command_line("network", __doc__)
    parser.add_argument("--workers", type=int, nargs="+", default=[2, 4], help="default: 2 4")
    rates = [units.bandwidth("200Mbit"), units.bandwidth("500Mbit")]
    parser.add_argument("--bandwidths", type=units.bandwidth, nargs="+", default=rates)
    parser.add_argument("--params", type=units.count, default="4M", help="fp32 values (4M)")
    parser.add_argument("--repetitions", type=int, default=5, help="of each measurement (5)")
    return parser.parse_args(line)


if __name__ == "__main__":
    sys.exit(main())
