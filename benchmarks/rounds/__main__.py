"""What a round costs, as a ratio to a bare all-reduce of one flat buffer of the same size.

    python -m benchmarks.rounds --ranks 2 4 --json runs/rounds.json

All contenders run interleaved, in the same processes, on ResNet-50's parameter shapes; each figure
is the median over the repetitions of the slowest rank's time. Beside time stand the bytes that were
sent, with the formula that they must equal, and the memory that the first rounds took on top of the
model's own. A streamed step includes an update by plain SGD, which moves the workers apart, and the
wait for its round in the background. A step of quantized gradients includes that update, and DDP's
backward pass through a model that computes nothing; its memory includes DDP's buckets.

With ``--bandwidth 1Gbit``, as root, each rank is in a network namespace of its own and behind a
link of that speed (see :mod:`benchmarks.network`), as if it were a machine; otherwise all of them
share this one's loopback. Without that option, ``--only`` and ``--against``, the tables of
:mod:`benchmarks.rounds.cpu_time` follow.
"""

import math
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import network
from benchmarks.common import report
from benchmarks.common.measuring import among_ranks, be_a_rank, command_line, write_json
from benchmarks.common.shapes import resnet50
from benchmarks.common.store import positive_int
from benchmarks.rounds import against, cpu_time, runs
from consensus_opt.cli import units

TIMEOUT = 3600.0


def cells(name: str, row: dict[str, Any]) -> dict[str, str]:
    """Return a row of the table, by heading."""
    found = {"round": name, "ms": f"{1000 * row['seconds']:.1f}", "ratio": f"{row['ratio']:.3f}"}
    if "against" in row:
        interval = "{:.3f} to {:.3f}".format(*row["interval"])
        return found | {
            "95 % interval": interval,
            "ms of the commit": f"{1000 * row['against']:.1f}",
        }
    for heading, key in (("MB sent", "bytes"), ("MB by formula", "formula")):
        found[heading] = "-" if row[key] is None else f"{row[key] / 1e6:.1f}"
    return found | {"extra memory, models": f"{row['memory']:.2f}"}


def measure(ranks: int, line: Sequence[str], bandwidth: float | None, model: str) -> dict[str, Any]:
    """Start the ranks, and print and return what they measured."""
    if bandwidth is None:
        found = among_ranks("torchrun", ranks, "benchmarks.rounds", line, TIMEOUT)
    else:
        found = network.among(ranks, bandwidth, "benchmarks.rounds", line, TIMEOUT)
    over = f"links of {units.scaled(8 * bandwidth, 'bit/s')}" if bandwidth else "loopback"
    title = f"A round of {model}, {ranks} ranks, gloo, {over}"
    if not found:
        sys.exit("the commit has none of these methods; write a later one, or leave --only out")
    rows = [cells(name, row) for name, row in found.items()]
    report.show(report.table(title, list(rows[0]), [row.values() for row in rows]))
    return found


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure for each number of ranks; or be one of them."""
    parser = command_line("rounds", __doc__)
    add = parser.add_argument
    add("--against", metavar="COMMIT", help="give ratios to the rounds of this commit's package")
    add("--ranks", type=positive_int, nargs="+", help="default: 2 4, or 2 with --against")
    add("--repetitions", type=positive_int, help="default: 9, or 80 with --against")
    add("--bandwidth", type=units.bandwidth, help="of links between namespaces, as 1Gbit")
    add("--only", metavar="TEXT", default="", help="time the methods with this in their names")
    add("--tensors", type=positive_int, default=161, help="take only the first ones of ResNet-50")
    options = parser.parse_args(arguments)
    shapes = resnet50()[: options.tensors]
    if options.rank_of:  # its --against is the exported folder
        job = partial(against.measure, Path(options.against)) if options.against else runs.measure
        be_a_rank(options.rank_of, partial(job, shapes, options.repetitions, options.only))
        return
    if not runs.methods(only=options.only):
        parser.error(f"--only is {options.only!r}; write a part of one of {list(runs.RECIPES)}")
    if options.bandwidth and (reason := network.obstacle()):
        parser.error(reason)
    ranks = options.ranks or ([2] if options.against else [2, 4])
    repetitions = options.repetitions or (80 if options.against else 9)
    line = [f"--repetitions={repetitions}", f"--only={options.only}", f"--tensors={len(shapes)}"]
    model = f"{sum(map(math.prod, shapes)) / 1e6:.1f} M parameters of ResNet-50"
    with tempfile.TemporaryDirectory() as folder:
        if options.against:
            against.export(options.against, folder)
            line.append(f"--against={folder}")
        found = {n: measure(n, line, options.bandwidth, model) for n in ranks}
    if not (options.against or options.only or options.bandwidth):
        found["cpu_time"] = cpu_time.measure(len(shapes), repetitions)
    write_json(options.json, found)


if __name__ == "__main__":
    main()
