"""What does a step cost with each way to send gradients, under each launcher? Needs root.

    python -m benchmarks.nodes.launchers --json benchmarks/results/launchers.json [--kept]

Two network namespaces are joined by a link on which an all-reduce of the fp32 gradients takes four
steps. The models are a small and a large GPT, whose passes sleep as in `pace.py`. The CPU is thus
free to send, as beside a GPU. Unlike there, it also has to do all the compressing.
"""

import json
import shlex
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks import network
from benchmarks.common import report, store
from benchmarks.nodes import launchers_rank
from benchmarks.nodes.launch import launch
from benchmarks.nodes.launchers_rank import ALL_REDUCE, ALONE, FAST, METHODS, MODELS


class Job(NamedTuple):
    """One row of the table."""

    launcher: str
    zero_stage: int = 0


JOBS = {
    "torchrun": Job("torchrun"),
    "horovodrun": Job("horovodrun"),
    "mpirun": Job("mpirun"),
    "deepspeed, ZeRO 2": Job("deepspeed", zero_stage=2),
}


def measure(job: str, turns: int = 5, models: Sequence[str] = tuple(MODELS)) -> list[store.Run]:
    """Return the median seconds of a step: without a network, and with each way to average."""
    launcher, stage = JOBS[job]
    with tempfile.TemporaryDirectory() as folder, network.cluster(2, FAST) as nodes:
        file = Path(folder, "runs.json")
        arguments = [launcher, str(stage), str(turns), ",".join(models), str(file), *nodes]
        program = shlex.join([launchers_rank.__file__, *arguments])
        launch(launcher, nodes, Path(folder), program, ranks=1)
        return [{"job": job, **run} for run in json.loads(file.read_text())]


def table(runs: Sequence[store.Run]) -> str:
    """Return each step over the step without a network, for each model."""
    rows = []
    for job in JOBS:
        if own := store.select(runs, job=job):
            ratios = ([run[name] / run[ALONE] for run in own] for name in (*METHODS, ALL_REDUCE))
            rows.append([job, *("; ".join(f"{ratio:.2f}" for ratio in each) for each in ratios)])
    headings = [*(f"`{name}`" for name in METHODS), "the launcher's own all-reduce"]
    return report.markdown([f"step ÷ no network: {'; '.join(MODELS)}", *headings], rows)


def main() -> None:
    parser = store.command_line("nodes.launchers", __doc__, jobs=False)
    parser.set_defaults(json=Path("runs/launchers.json"))
    parser.add_argument("--only", nargs="+", choices=JOBS, default=JOBS, help="rows to measure")
    options = store.parse(parser)
    runs = store.read(options.json)
    missing = [(job,) for job in options.only if not store.select(runs, job=job)]
    if missing and not options.kept and (obstacle := network.obstacle()):
        sys.exit(obstacle)
    print(table(store.extend(options, measure, missing, "{job}, {model} model: done")))


if __name__ == "__main__":
    main()
