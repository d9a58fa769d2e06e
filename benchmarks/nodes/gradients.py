"""Does the backward pass hide `quantized_gradients()` under each launcher? Needs root.

    python -m benchmarks.nodes.gradients --json benchmarks/results/gradients.json [--kept]

Two network namespaces are joined by a link on which an all-reduce of the fp32 gradients
takes 1, 2 or 4 steps. The model is a GPT, whose steps sleep as in `pace.py`.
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
from benchmarks.nodes import gradients_rank
from benchmarks.nodes.launch import launch


class Job(NamedTuple):
    """One row of the table."""

    launcher: str
    zero_stage: int = 0
    ranks_per_node: int = 1


JOBS = {
    "torchrun": Job("torchrun"),
    "horovodrun": Job("horovodrun"),
    "mpirun": Job("mpirun"),
    "deepspeed": Job("deepspeed"),
    "deepspeed, ZeRO 1": Job("deepspeed", zero_stage=1),
    "deepspeed, ZeRO 2": Job("deepspeed", zero_stage=2),
    "deepspeed, ZeRO 3": Job("deepspeed", zero_stage=3),
    "deepspeed, ZeRO 2, two ranks per node": Job("deepspeed", zero_stage=2, ranks_per_node=2),
}
LINKS = (1, 2, 4)


def measure(job: str, turns: int = 7, links: Sequence[int] = LINKS) -> list[store.Run]:
    """Return the median seconds of a step: without a network, and with each way to average."""
    launcher, stage, ranks = JOBS[job]
    bandwidth = gradients_rank.bandwidth(1)
    with tempfile.TemporaryDirectory() as folder, network.cluster(2, bandwidth) as nodes:
        file = Path(folder, "runs.json")
        arguments = [launcher, str(stage), str(turns), ",".join(map(str, links)), str(file), *nodes]
        program = shlex.join([gradients_rank.__file__, *arguments])
        launch(launcher, nodes, Path(folder), program, ranks)
        return [{"job": job, **run} for run in json.loads(file.read_text())]


def table(runs: Sequence[store.Run]) -> str:
    """Return each step over the step without a network, behind each link."""

    def cell(job: str, name: str) -> str:
        found = [run for link in LINKS for run in store.select(runs, job=job, link=link)]
        return "; ".join(f"{r[name] / r['alone']:.2f}" for r in found if name in r) or "none"

    rows = [
        [job, *(cell(job, name) for name in ("quantized", "fp16", "baseline"))]
        for job in JOBS
        if store.select(runs, job=job)
    ]
    return report.markdown(["launcher", "`quantized_gradients()`", "its fp16", "its fp32"], rows)


def main() -> None:
    parser = store.command_line("nodes.gradients", __doc__, jobs=False)
    parser.set_defaults(json=Path("runs/gradients.json"))
    parser.add_argument("--only", nargs="+", choices=JOBS, default=JOBS, help="rows to measure")
    options = store.parse(parser)
    runs = store.read(options.json)
    missing = [(job,) for job in options.only if not store.select(runs, job=job)]
    if missing and not options.kept and (obstacle := network.obstacle()):
        sys.exit(obstacle)
    print(table(store.extend(options, measure, missing, "{job}, link {link}: done")))


if __name__ == "__main__":
    main()
