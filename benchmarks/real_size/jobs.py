"""One job of `examples/imagenet.py` between network namespaces: its commands, and its result."""

from __future__ import annotations

import json
import re
import shlex
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks import network
from benchmarks.common import store
from benchmarks.common.launchers import ROOT
from benchmarks.nodes.launch import write_ssh
from benchmarks.nodes.recipes import shell

LAUNCHERS = ("horovodrun", "deepspeed", "torchrun", "mpirun")
NO_NETWORK = "no network"
BASELINES = {
    NO_NETWORK: "--baseline",
    "fp32": "--baseline",
    "fp16": "--baseline --fp16-allreduce",
    "PowerSGD": "--baseline --powersgd 32",
}
"""At rank 32, PowerSGD sends about as many bytes of ResNet-50 as 4 bits do."""
FAST = 10_000
"""The Mbit/s of a job that is not timed."""
ENVIRONMENT = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(2**36), "HF_HUB_OFFLINE": "1"}
"""Freed memory is kept for the next tensor, as on a GPU. Otherwise page faults take up to half of
a step, and most of all of DeepSpeed's own. The nodes do not reach the Hub."""
_ENGINES = {"horovodrun": "--engine horovod", "mpirun": "--engine mpi"}
_EPOCH = re.compile(r"^([\d.]+) .*epoch \d+: .*?model ([\d.]+)% .* ([\d.]+) s$", re.M)
_TEST = re.compile(r"test ([\d.]+)% \(loss ([\d.]+|nan)\)")
_STAMPED = 'while IFS= read -r line; do echo "${EPOCHREALTIME/,/.} $line"; done'
_HOURS = 3


@dataclass(frozen=True)
class Task:
    """A recipe of `examples/imagenet_recipes.py`, its images, and the batch of all nodes."""

    model: str
    recipe: str
    batch: int
    epochs: int
    train: int
    val: int = 500
    test: int = 10_000


TASKS = {
    "resnet": Task("ResNet-50", "resnet50_finetune", batch=64, epochs=4, train=3840),
    "vit": Task("ViT-B/16", "vit_b_finetune", batch=64, epochs=4, train=2048),
}


@dataclass(frozen=True)
class Job:
    """A training on nodes of one rank.

    Attributes:
        method: One of `BASELINES`, or a method of the package.
        mbit: The rate of each node's link, in Mbit/s.
        flags: Further flags of the script.
    """

    task: str
    launcher: str
    method: str
    seed: int
    nodes: int = 2
    mbit: int = FAST
    flags: str = ""


def commands(job: Job, images: Path, folder: Path) -> list[str]:
    """Return the command of each node; some launchers start all nodes from the first."""
    task, hosts = TASKS[job.task], [network.address(node) for node in range(job.nodes)]
    script = f"examples/imagenet.py {images} --recipe {task.recipe}"
    script += f" --batch-size {task.batch // job.nodes} --seed {job.seed}"
    script = " ".join(filter(None, [script, _method_flags(job, folder), job.flags]))
    if job.method == NO_NETWORK:  # each node trains a model of its own, on its half of the images
        alone = "deepspeed --num_accelerators 1" if job.launcher == "deepspeed" else "python"
        return [f"{alone} {script} --checkpoints {folder}/{m}" for m in range(job.nodes)]
    script += f" --checkpoints {folder}/checkpoints"
    if job.launcher == "horovodrun":
        where = f"-H {','.join(f'{host}:1' for host in hosts)} --network-interface eth0"
        polling = "--cycle-time-ms 20"  # at the default of 1 ms, polling slows a node of one core
        return [f"horovodrun --gloo -np {job.nodes} {where} {polling} python {script}"]
    if job.launcher == "mpirun":
        where = f"-H {','.join(hosts)} --bind-to none --mca btl_tcp_if_include eth0"
        return [f"mpirun -n {job.nodes} {where} -x PATH -x PYTHONPATH python {script}"]
    if job.launcher == "torchrun":
        start = f"torchrun --nnodes {job.nodes} --nproc-per-node 1"
    else:
        (folder / "hosts").write_text("".join(f"{host} slots=1\n" for host in hosts))
        start = f"deepspeed --no_ssh --hostfile {folder}/hosts"
    return [f"{start} --node_rank {m} --master_addr {hosts[0]} {script}" for m in range(job.nodes)]


def _method_flags(job: Job, folder: Path) -> str:
    baseline = BASELINES.get(job.method)
    if job.launcher != "deepspeed":
        engine = "" if job.method == NO_NETWORK else _ENGINES.get(job.launcher, "")
        return f"{engine} {baseline or f'--method {job.method} --replica-size node'}".strip()
    config = json.loads((ROOT / "examples" / "vit_quantized.json").read_text())
    config["consensus"]["method"] = job.method  # a baseline drops the block
    (folder / "deepspeed.json").write_text(json.dumps(config))
    return f"--deepspeed {folder}/deepspeed.json {baseline or ''}".strip()


def images_of(job: Job, cache: Path) -> Path:
    """Return the folder of the job's images, and write it if it is not there."""
    task, share = TASKS[job.task], job.nodes if job.method == NO_NETWORK else 1
    train, val, test = (count // share for count in (task.train, task.val, task.test))
    folder = cache / f"images-{train}-{val}-{test}"
    if not folder.exists():
        partial = folder.with_suffix(".partial")
        counts = f"--train {train} --val {val} --test {test}"
        shell(f"python examples/image_folders.py {partial} {counts}").checked()
        partial.rename(folder)
    return folder


def run(job: Job, cache: Path) -> store.Run:
    """Make the job. Its time runs from the launcher's start to the end of the last process."""
    images = images_of(job, cache)
    with tempfile.TemporaryDirectory(dir=cache) as name:
        with network.cluster(job.nodes, job.mbit * 1e6 / 8) as nodes:
            lines, started = commands(job, images, folder := Path(name)), time.time()
            output = _on_nodes(lines, folder, nodes)
            seconds, sent = time.time() - started, network.bytes_sent(nodes[0])
        found = asdict(job) | read(output, started)
    return found | {"seconds": round(seconds, 1), "sent": sent, "processor": processor()}


def _on_nodes(lines: Sequence[str], folder: Path, nodes: Sequence[str]) -> str:
    """Run a command on each node. Return the first one's output, with the time before each line."""
    first, *others = (
        f"{folder}/ssh {network.address(m)} {shlex.quote(line)} 2>&1"
        for m, line in enumerate(lines)
    )
    script = ["set -o pipefail"]
    script += [f"{line} | sed 's/^/other node: /' & pids+=($!)" for line in others]
    script += [f"{first} | {_STAMPED}", 'for pid in "${pids[@]}"; do wait $pid; done']
    environment = write_ssh(folder, nodes) | ENVIRONMENT
    return shell("\n".join(script), _HOURS * 3600, **environment).checked().output


def read(output: str, started: float) -> store.Run:
    """Return each epoch's end, validation accuracy and training time, and the final test."""
    epochs = [[float(each) for each in line] for line in _EPOCH.findall(output)]
    ends, accuracies, training = zip(*epochs, strict=True)
    found: store.Run = {
        "ends": [round(end - started, 1) for end in ends],
        "val": list(accuracies),
        "training": list(training),
    }
    if test := _TEST.search(output):
        found |= {"test": float(test[1]), "loss": None if test[2] == "nan" else float(test[2])}
    return found


def processor() -> str:
    return re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())[0]
