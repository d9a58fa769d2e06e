"""Check that the ImageNet commands of docs/recipes.md resume after a node is killed. Needs root.

    python -m benchmarks.nodes.recipes FOLDER [RUN ...]

They run with small images and a small model, in two network namespaces. The run `deepspeed` needs
pdsh, and `slurm` needs slurmctld, slurmd and slurm-client. FOLDER takes the place of runs/, and
gets the page's images unless it has images/.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from benchmarks import network
from benchmarks.common.launchers import ROOT, Run
from benchmarks.nodes import slurm
from benchmarks.nodes.launch import HOSTS, on_nodes, shell, write_ssh
from consensus_opt import checkpoint

PAGE = ROOT / "docs" / "recipes.md"
IMAGENET = {
    "horovodrun": "horovodrun --gloo -np 16",
    "slurm": "sbatch",
    "torchrun": "runs/vit-b\n",
    "deepspeed": "runs/deepspeed-b\n",
}
"""What finds the command of each run on the page."""
_BANDWIDTH = 1e9 / 8
_SMALLER = {"-np 16": "-np 4", r"(:|=|-per-node )8\b": r"\g<1>2", "--gpus-per-node 2": "-c 1"}
"""Turns a command for two nodes of 8 GPUs into one for two nodes of 2 CPUs."""


def commands(pattern: str, folder: Path) -> str:
    """Return the page's one block of commands that has this pattern, with `folder` for runs/."""
    blocks = re.findall(r"^```bash\n(.*?)^```", PAGE.read_text(), re.M | re.S)
    (block,) = (each for each in blocks if re.search(pattern, each))
    block = re.sub(r"host([12])", lambda found: HOSTS[int(found[1]) - 1], block)
    return block.replace("\\\n", "").replace("runs/", f"{folder}/")


def output_folder(block: str) -> Path:
    return Path(re.findall(r"--checkpoints (\S+)", block)[0])


def write_images(folder: Path, flags: str = "") -> None:
    shell(f"{commands('folders.py runs', folder).splitlines()[-1]} {flags}").checked()


def restart(name: str, folder: Path, model: str) -> None:
    """Print the output of a job that is killed, and of the one that resumes it."""
    block = commands(IMAGENET[name], folder).strip().replace("/data/imagenet", f"{folder}/images")
    for pattern, smaller in _SMALLER.items():
        block = re.sub(pattern, smaller, block)
    block += f" --quick --batch-size 16 --model {model}"
    shutil.rmtree(out := output_folder(block), ignore_errors=True)
    with network.cluster(2, _BANDWIDTH) as nodes, ThreadPoolExecutor(1) as pool:
        environment = write_ssh(folder, nodes)
        if name == "slurm":
            shutil.rmtree(folder / "slurm", ignore_errors=True)
            environment |= slurm.start(nodes, folder / "slurm")
            environment["SBATCH_OUTPUT"] = log = str(folder / "slurm" / "job.out")
            block = f"trap 'cat {log}' EXIT; {block}"
        lines = [block, block] if "$NODE" in block else [block]
        job = partial(on_nodes, lines, folder, 1800)
        first = pool.submit(job, **environment)
        _kill_after_a_checkpoint(nodes[1], out, first)
        print(f"==== {name}: killed, status {first.result().status}\n{first.result().output}")
        resumed = job(**environment).checked().output
    print(f"==== {name}: resumed\n{resumed}", flush=True)
    if "resuming after epoch" not in resumed:
        sys.exit(f"{name} started again instead of resuming")


def _kill_after_a_checkpoint(namespace: str, out: Path, job: Future[Run]) -> None:
    """Send SIGKILL to the job's processes on one node."""
    of_baselines = out / "baseline.pt", out / "latest"  # the latter is DeepSpeed's
    while not (checkpoint.latest(out) or any(map(Path.exists, of_baselines))):
        if job.done():
            raise RuntimeError(f"the job ended before it was killed:\n{job.result().output}")
        time.sleep(0.1)
    for pid in subprocess.check_output(["ip", "netns", "pids", namespace], text=True).split():
        with suppress(OSError):  # it has ended
            if b"imagenet.py" in Path("/proc", pid, "cmdline").read_bytes():
                os.kill(int(pid), signal.SIGKILL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("folder", type=Path)
    add("runs", nargs="*", help=f"of {', '.join(IMAGENET)}; all by default")
    add("--model", default="squeezenet1_1", help="of torchvision (squeezenet1_1)")
    options = parser.parse_args()
    unknown = set(options.runs) - set(IMAGENET)
    if unknown:
        parser.error(f"there is no run {unknown.pop()!r}; write one of {', '.join(IMAGENET)}")
    obstacle = network.obstacle()
    if obstacle:
        sys.exit(obstacle)
    if not ((folder := options.folder.resolve()) / "images").exists():
        write_images(folder)
    for name in options.runs or IMAGENET:
        restart(name, folder, options.model)


if __name__ == "__main__":
    main()
