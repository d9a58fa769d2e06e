"""`make run`: an unedited script trains behind a slow link, plain and with `--method auto`.

Nothing sleeps: a core computes for each of two ranks. The link is the loopback device of a private
network namespace, which needs no root.
"""

import argparse
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks import network
from benchmarks.common import report
from benchmarks.common.launchers import ROOT, free_port
from benchmarks.common.store import positive_int
from benchmarks.demo.train import SEED, TASK
from benchmarks.network import loopback

LINK = 10
"""The steps that an all-reduce takes."""
_PLAIN_SECONDS = 65
"""On a slow computer, the jobs take fewer steps, so that the plain one needs about this long."""
_TRIAL_STEPS = 80
_RESULT = re.compile(r"held-out loss (\S+) after (\S+) s")


class Result(NamedTuple):
    """The held-out loss of a job, and the seconds of its training loop."""

    loss: float
    seconds: float


def main(arguments: Sequence[str], obstacle: str | None) -> None:
    """Compare the jobs. `obstacle` says why this process has no private network, if it has none."""
    parser = argparse.ArgumentParser("python -m benchmarks.demo", description=__doc__)
    default = f"default: {TASK.steps}, or fewer on a slow computer"
    parser.add_argument("--steps", type=positive_int, help=default)
    parser.add_argument("--seed", type=int, default=SEED, help=f"default: {SEED}")
    options = parser.parse_args(arguments)
    if obstacle:
        print(
            f"No link can be throttled here ({obstacle}). So auto is told of a slow one, and you "
            "will see its choice and its loss, but no gain in time."
        )
        method, affordable = f"auto(link={LINK})", TASK.steps
    else:
        method, affordable = "auto", round(_PLAIN_SECONDS / (LINK * throttle()))
    steps = options.steps or min(TASK.steps, affordable)
    results = {
        "plain DDP": train(steps, seed=options.seed),
        f"--method {method}": train(steps, method, options.seed),
    }
    plain = results["plain DDP"].seconds
    rows = [
        [name, f"{loss:.3f}", f"{seconds:.1f}", f"{seconds / plain:.2f}"]
        for name, (loss, seconds) in results.items()
    ]
    headings = ["", "held-out loss", "seconds", "of DDP's time"]
    caption = "This is one seed. docs/results.md has further runs."
    report.show(report.table(f"After the same {steps} steps", headings, rows, caption))


def throttle() -> float:
    """Fit the link to this computer's step, and return the seconds of that step."""
    print("Timing a step of a small GPT on two processes ...", flush=True)
    step = train(_TRIAL_STEPS, is_shown=False).seconds / _TRIAL_STEPS
    size = sum(each.nbytes for each in TASK.model().parameters())
    bandwidth = network.bandwidth_for(size, LINK * step)
    loopback.limit(bandwidth)
    print(
        f"It takes {1e3 * step:.0f} ms. The link now has {8e-6 * bandwidth:.0f} Mbit/s, so that an "
        f"all-reduce takes {LINK} steps,\nas for GPT-2 with steps of 0.4 s on gigabit Ethernet."
    )
    return step


def train(steps: int, method: str = "", seed: int = SEED, is_shown: bool = True) -> Result:
    """Run the script, behind the prefix if there is a method. A failure ends the program."""
    command = ["torchrun", "--nproc-per-node=2", "-m", "benchmarks.demo.train", f"--steps={steps}"]
    command.append(f"--seed={seed}")
    if method:
        command = ["consensus-opt", "run", "--method", method, "--", *command]
    if is_shown:
        print(f"\n$ {shlex.join(command)}", flush=True)
    environment = os.environ | {
        "OMP_NUM_THREADS": "1",
        "TORCH_CPP_LOG_LEVEL": "ERROR",  # torch warns that the private network has no DNS
        "PET_MASTER_ADDR": "127.0.0.1",
        "PET_MASTER_PORT": str(free_port()),
    }
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    output = ""
    with subprocess.Popen(command, cwd=ROOT, env=environment, text=True, **pipes) as job:
        for line in job.stdout:
            output += line
            if is_shown:
                print(line, end="", flush=True)
    found = _RESULT.search(output)
    if job.returncode or found is None:
        sys.exit(f"{'' if is_shown else output}{shlex.join(command)} has failed")
    return Result(*map(float, found.groups()))
