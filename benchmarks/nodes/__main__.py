"""Is a streamed round hidden under each launcher, with a node as one worker? Needs root.

    python -m benchmarks.nodes --json benchmarks/results/nodes.json [--kept]

Two network namespaces with two ranks each are joined by a link on which an all-reduce of the small
language model's gradients takes one step. Steps sleep as in `pace.py`.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks import network
from benchmarks.common import report, store
from benchmarks.common.tasks import LANGUAGE_MODEL, RESNET
from benchmarks.nodes.launch import LAUNCHERS, launch
from benchmarks.nodes.pace import SECONDS
from benchmarks.race.contenders import size_in_bytes


def measure(launcher: str, steps: int = RESNET.steps, turns: int = 5) -> store.Run:
    """Train the ResNet for so many steps, and time the language model in so many turns."""
    bandwidth = network.bandwidth_for(size_in_bytes(LANGUAGE_MODEL.model()), SECONDS)
    with tempfile.TemporaryDirectory() as folder, network.cluster(2, bandwidth) as nodes:
        file = Path(folder, "run.json")
        arguments = [launcher, str(file), str(steps), str(turns)]
        launch(launcher, nodes, Path(folder), "benchmarks.nodes.rank", arguments)
        return json.loads(file.read_text())


def table(runs: Sequence[store.Run]) -> str:
    headings = [
        "launcher",
        "step time ÷ step time without rounds",
        "CPU ms a step and rank, without rounds",
        "with rounds",
        "ResNet's held-out loss",
    ]
    rows = [
        [
            run["launcher"],
            f"{run['streaming'] / run['alone']:.2f}",
            *(f"{1000 * run[name]:.0f}" for name in ("alone_cpu", "streaming_cpu")),
            f"{run['loss']:.3f}",
        ]
        for run in runs
    ]
    return report.markdown(headings, rows)


def main() -> None:
    options = store.parse(store.command_line("nodes", __doc__, jobs=False))
    runs = store.read(options.json)
    missing = (
        [] if options.kept else [n for n in LAUNCHERS if n not in {r["launcher"] for r in runs}]
    )
    if missing and (obstacle := network.obstacle()):
        sys.exit(obstacle)
    for launcher in missing:
        store.write(options.json, runs := [*runs, measure(launcher)])
    print(table(runs))


if __name__ == "__main__":
    main()
