"""How long `unedited.py` takes on two ranks, with NCCL's sockets behind a slow link.

A job runs in a network of its own, whose loopback device is throttled. The steps of DDP and of
quantized gradients are all alike, so only a few of them are timed.
"""

import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import torch

from benchmarks.common import launchers
from benchmarks.common.report import markdown
from benchmarks.gpu import text, unedited
from benchmarks.network import loopback

Findings = dict[str, Any]
_LIMIT = 300.0


class Job(NamedTuple):
    """A job under this `--method`, or without the prefix; 0 Mbit/s stands for no limit."""

    method: str
    mbits: int
    steps: int | None = None


JOBS = [
    Job("", 0, 60),
    Job("", 1000, 8),
    Job("quantized_gradients", 1000, 24),
    Job("low_rank_gradients", 1000),
    Job("", 100, 3),
    Job("quantized_gradients", 100, 8),
    Job("low_rank_gradients", 100),
]


def run(job: Job, device: str) -> Findings:
    """Return the mean time of a step in a job's second half, and the result of a whole training."""
    steps = job.steps or text.SIZES[device].steps
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "results.json")
        line = launchers.command("torchrun", 2, unedited.__name__, [device, str(steps), str(file)])
        if job.method:
            prefix = [sys.executable, "-m", "consensus_opt", "run", "--method", job.method, "--"]
            line = prefix + line
        line = [sys.executable, "-m", __name__, str(job.mbits), *line]
        launchers.execute(line, _LIMIT, {"NCCL_SOCKET_IFNAME": "lo"}).checked()
        written = json.loads(file.read_text())
    ends = written["ends"]
    late = ends[(len(ends) - 1) // 2 :]
    found = job._asdict() | {"late step": (late[-1] - late[0]) / (len(late) - 1)}
    return found if job.steps else found | {"seconds": ends[-1], "loss": written["loss"]}


def measure_all(device: torch.device) -> Findings:
    return {"jobs": [run(job, device.type) for job in JOBS]}


def table(found: Findings) -> str:
    """Return a Markdown table of what `measure_all` has found."""
    rows = []
    for job in found["jobs"]:
        link = f"{job['mbits']:,} Mbit/s" if job["mbits"] else "no limit"
        method = f"`{job['method']}`" if job["method"] else "DDP"
        whole = [f"{job['seconds']:.0f} s", f"{job['loss']:.4f}"] if "loss" in job else ["", ""]
        rows.append([link, method, f"{1000 * job['late step']:,.0f} ms", *whole])
    return markdown(["link", "method", "a late step", "the whole training", "loss"], rows)


def _behind_a_link(mbits: int, line: list[str]) -> None:
    if obstacle := loopback.enter([sys.executable, "-m", __spec__.name, str(mbits), *line]):
        sys.exit(f"there is no slow link, because {obstacle}")
    if mbits:
        loopback.limit(mbits * 1e6 / 8)
    os.execv(line[0], line)


if __name__ == "__main__":
    _behind_a_link(int(sys.argv[1]), sys.argv[2:])
