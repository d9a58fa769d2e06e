"""Sharded replicas against whole ones: the same parameters, and half of the bytes on a rank.

    python -m benchmarks.sharded --json runs/sharded.json

Four ranks are two replicas, with DDP, `fully_shard` or ZeRO inside. They are compared with two
stacked workers that take the batches of two ranks each. The exit status is 1 where one does worse.
"""

from collections.abc import Sequence

from benchmarks.common import report
from benchmarks.common.measuring import among_ranks, command_line, write_json
from benchmarks.parity.runs import Setup, against_stacked
from benchmarks.train.launch import launch
from benchmarks.train.trainer import SHARDINGS
from consensus_opt import easgd


def good(difference: float, share_of_bytes: float) -> bool:
    """Tell whether a setup differs by rounding alone, and a rank sends only its half."""
    return difference <= 1e-5 and share_of_bytes <= 0.51


def main(arguments: Sequence[str] | None = None) -> int:
    """Start the ranks and show what they found; or be one of them."""
    parser = command_line("sharded", __doc__)
    parser.add_argument("--setups", nargs="+", choices=SHARDINGS, default=SHARDINGS)
    options = parser.parse_args(arguments)
    if options.rank_of:
        with launch() as worker:
            found = {s: against_stacked(Setup(easgd(2, 0.2)), worker, 6, s) for s in options.setups}
            write_json(options.rank_of if worker.first else None, found)
        return 0
    found = among_ranks("torchrun", 4, "benchmarks.sharded", ["--setups", *options.setups])
    rows = [[s, f"{r['difference']:.1e}", f"{r['share_of_bytes']:.0%}"] for s, r in found.items()]
    headings = ["setup", "relative difference", "bytes of a rank"]
    report.show(report.table("Replicas of two ranks against whole ones", headings, rows))
    write_json(options.json, found)
    return int(not all(good(r["difference"], r["share_of_bytes"]) for r in found.values()))


if __name__ == "__main__":
    raise SystemExit(main())
