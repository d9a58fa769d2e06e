"""Run the commands of docs/recipes.md, and print its table. Two nodes need root.

    python -m benchmarks.nodes.recipes FOLDER [RUN ...] [--round-trip MS] [--epochs N]
    python -m benchmarks.nodes.recipes FOLDER [RUN ...] --restart

Each short run of streaming and DPPF is followed by its baseline; `benchmarks.nodes.jobs` has those
of quantized gradients. With --restart the commands for ImageNet run instead, with small images and
a small model: one node is killed, and the same command has to resume. There the run `deepspeed`
needs pdsh, and `slurm` needs slurmctld, slurmd and slurm-client.

The nodes are network namespaces behind a link of 1 Gbit/s. FOLDER takes the place of runs/, and
gets the page's images unless it has images/.
"""

from __future__ import annotations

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
from pathlib import Path

from benchmarks import network
from benchmarks.common.launchers import ROOT, Run, execute
from benchmarks.nodes import slurm
from benchmarks.nodes.launch import HOSTS, write_ssh
from consensus_opt import checkpoint

PAGE = ROOT / "docs" / "recipes.md"
VISION = ROOT / "tools" / "vision"
SHORT = {
    "horovodrun": "horovodrun --gloo -np 4",
    "mpirun": "mpirun -n 4",
    "torchrun": "runs/vit-streaming",
    "deepspeed": "runs/dppf\n",
}
IMAGENET = {
    "horovodrun": "horovodrun --gloo -np 16",
    "slurm": "sbatch",
    "torchrun": "runs/vit-b\n",
    "deepspeed": "runs/deepspeed-b\n",
}
"""What finds the command of each run on the page."""
_BANDWIDTH = 1e9 / 8
_BATCH = 16
"""Images of a rank in a step of the short runs."""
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


def shell(block: str, timeout: float = 480, port: int = 0, **environment: str) -> Run:
    """Run commands as the page's reader does, after its setup."""
    paths = [str(ROOT), str(VISION), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment["PYTHONPATH"] = os.pathsep.join(paths)
    return execute(["bash", "-ec", block], timeout, environment, port)


def write_images(folder: Path, flags: str = "") -> None:
    shell(f"{commands('folders.py runs', folder).splitlines()[-1]} {flags}").checked()


def compare(name: str, folder: Path, round_trip: float, epochs: int | None) -> list[str]:
    """Print the output of a short run and of its baseline; return their rows of the table."""
    block = commands(SHORT[name], folder).strip() + f" --epochs {epochs}" * bool(epochs)
    out, rows = output_folder(block), []
    ranks = int(re.findall(r" (\d+) ", block)[0])
    steps = len(list(folder.glob("images/train/*/*"))) // (ranks * _BATCH)
    for flags in "", f" --baseline --checkpoints {out}-baseline":
        shutil.rmtree(f"{out}-baseline" if flags else out, ignore_errors=True)
        if HOSTS[1] in block:
            with network.cluster(2, _BANDWIDTH, round_trip) as nodes:
                run = on_nodes(block + flags, folder, write_ssh(folder, nodes)).checked()
        else:
            run = shell(block + flags, 1800).checked()
        title = f"`{name}`, `--baseline`" if flags else f"`{name}`"
        print(f"==== {title}\n{run.output}", flush=True)
        rows.append(row(title, run, steps))
    return rows


def epochs_of(run: Run) -> list[tuple[float, float]]:
    """Return the accuracy after each epoch, and the seconds of its training steps."""
    found = re.findall(r"epoch \d+: .*? ([\d.]+)% .* ([\d.]+) s$", run.output, re.M)
    return [(float(accuracy), float(seconds)) for accuracy, seconds in found]


def row(title: str, run: Run, steps: int) -> str:
    """Return the accuracy after each epoch of so many steps, the mean step, and the whole job."""
    epochs = epochs_of(run)
    accuracies = ", ".join(str(accuracy) for accuracy, _ in epochs)
    step = sum(seconds for _, seconds in epochs) / (len(epochs) * steps)
    return f"| {title} | {accuracies} | {step:.1f} s | {run.seconds:.0f} s |"


def restart(name: str, folder: Path, model: str) -> None:
    """Print the output of a job that is killed, and of the one that resumes it."""
    block = commands(IMAGENET[name], folder).strip().replace("/data/imagenet", f"{folder}/images")
    for pattern, smaller in _SMALLER.items():
        block = re.sub(pattern, smaller, block)
    block += f" --quick --batch-size {_BATCH} --model {model}"
    shutil.rmtree(out := output_folder(block), ignore_errors=True)
    with network.cluster(2, _BANDWIDTH) as nodes, ThreadPoolExecutor(1) as pool:
        environment = write_ssh(folder, nodes)
        if name == "slurm":
            shutil.rmtree(folder / "slurm", ignore_errors=True)
            environment |= slurm.start(nodes, folder / "slurm")
            environment["SBATCH_OUTPUT"] = log = str(folder / "slurm" / "job.out")
            block = f"trap 'cat {log}' EXIT; {block}"
        first = pool.submit(on_nodes, block, folder, environment)
        _kill_after_a_checkpoint(nodes[1], out, first)
        print(f"==== {name}: killed, status {first.result().status}\n{first.result().output}")
        resumed = on_nodes(block, folder, environment).checked().output
    print(f"==== {name}: resumed\n{resumed}", flush=True)
    if "resuming after epoch" not in resumed:
        sys.exit(f"{name} started again instead of resuming")


def on_nodes(block: str, folder: Path, environment: dict[str, str]) -> Run:
    """Run commands on the first node, or on both if they have $NODE; neither reaches the Hub."""
    line = f'NODE=0 {folder}/ssh {HOSTS[0]} "$JOB"'
    if "$NODE" in block:
        line = f'NODE=1 {folder}/ssh {HOSTS[1]} "$JOB" & {line}; wait $!'
    return shell(line, 1800, JOB=block, HF_HUB_OFFLINE="1", **environment)


def _kill_after_a_checkpoint(namespace: str, out: Path, job: Future[Run]) -> None:
    """Send SIGKILL to the job's processes on one node."""
    while not (checkpoint.latest(out) or (out / "latest").exists()):  # the latter is DeepSpeed's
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
    add("runs", nargs="*", help=f"of {', '.join(SHORT | IMAGENET)}; all by default")
    add("--round-trip", type=float, default=20, metavar="MS", help="in the short runs (20)")
    add("--epochs", type=int, help="of the short runs, in place of their recipe's")
    add("--restart", action="store_true", help="kill and resume the commands for ImageNet")
    add("--model", default="squeezenet1_1", help="of torchvision, for --restart (squeezenet1_1)")
    options = parser.parse_args()
    known = IMAGENET if options.restart else SHORT
    if unknown := set(options.runs) - set(known):
        parser.error(f"there is no run {unknown.pop()!r}; write one of {', '.join(known)}")
    runs = options.runs or list(known)
    needs_nodes = options.restart or any("-H" in commands(SHORT[name], ROOT) for name in runs)
    if needs_nodes and (obstacle := network.obstacle()):
        sys.exit(obstacle)
    if not ((folder := options.folder.resolve()) / "images").exists():
        write_images(folder)
    if options.restart:
        for name in runs:
            restart(name, folder, options.model)
        return
    shell(commands("hf download", folder)).checked()
    round_trip = options.round_trip / 1000
    rows = [each for name in runs for each in compare(name, folder, round_trip, options.epochs)]
    print("| run | accuracy after each epoch, % | a step | the whole job |\n|" + " --- |" * 4)
    print("\n".join(rows))


if __name__ == "__main__":
    main()
