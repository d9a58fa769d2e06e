"""One training job between network namespaces: its commands, and its result."""

import json
import math
import os
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, fields, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import network
from benchmarks.common import store
from benchmarks.common.launchers import ROOT
from benchmarks.nodes import launch
from benchmarks.real_size import text, turns

NO_NETWORK = "no network"
DOSE = "4 bits with four times the error"
CHECKED = "4 bits beside the reference"
SPARSELOCO = "SparseLoCo"
TORCHFT = "torchft"
BASELINES = {
    NO_NETWORK: "--baseline",
    "fp32": "--baseline",
    "fp16": "--baseline --fp16-allreduce",
    "PowerSGD": "--baseline",
    DOSE: "--baseline",
    CHECKED: "--method quantized_gradients --replica-size node",
}
FAST = 10_000
"""The Mbit/s of a job that is not timed."""
ENVIRONMENT = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(2**36)}
"""These variables make glibc keep freed memory for the next tensor, as a GPU's allocator does.

Otherwise page faults take up to half of a step. DeepSpeed's own step suffers most from them.
"""
_TIMEOUT = 3 * 3600
_HOROVOD = {
    "HOROVOD_CYCLE_TIME": "20",  # polling every millisecond slows a node of one core
    "HOROVOD_GLOO_TIMEOUT_SECONDS": str(_TIMEOUT),  # its 30 s would end a suspended job
}
_ENGINES = {"horovodrun": "--engine horovod", "mpirun": "--engine mpi"}
_SCRIPTS = "benchmarks/real_size/scripts"
_WRAPPERS = {
    DOSE: "rounded.py dose",
    CHECKED: "rounded.py check",
    SPARSELOCO: "rival.py sparseloco",
    TORCHFT: "rival.py torchft",
}
"""The script that starts the training, for the methods that the training's own script lacks."""
_EPOCH = re.compile(
    r"^([\d.]+) .*epoch \d+: .*?model ([\d.]+)% \(loss ([\d.]+|nan)\)"
    r".* ([\d.]+) s \(\D+([\d.]+) s\D+([\d.]+) s",
    re.M,
)
_TEST = re.compile(r"^[\d.]+ .*test ([\d.]+)% \(loss ([\d.]+|nan)\)", re.M)
_COMPARED = re.compile(r"(\d+) of (\d+) values differ from the reference")
_DECISION = re.compile(r"consensus_opt: (At step \d+, auto.*)")
_VALLEY = re.compile(r"training ([\d.]+)% .* norm ([\d.]+), Inverse Mean Valley ([\d.]+)")
_STAMPED = 'while IFS= read -r line; do echo "${EPOCHREALTIME/,/.} $line"; done'
"""A shell filter that puts the time before each line of the output."""


@dataclass(frozen=True)
class Task:
    """A training, with the batch of all nodes and its numbers of samples.

    Attributes:
        recipe: One of `examples/imagenet_recipes.py`, with the flags that change it. Without a
            recipe, this is the training of `text.py`.
        iterations: The steps of an epoch, each with new samples. With 0, an epoch sees all samples.
    """

    model: str
    parameters: int
    optimizer: str
    recipe: str
    batch: int
    epochs: int
    train: int
    val: int = 500
    test: int = 10_000
    iterations: int = 0
    nodes: int = 2


OVERFIT = "overfit"
_RESNET = Task("ResNet-50", 23_528_522, "SGD", "resnet50_finetune", batch=64, epochs=4, train=3840)
_VIT = Task("ViT-B/16", 85_806_346, "Adam", "vit_b_finetune", batch=64, epochs=4, train=2048)
_ONCE = {"train": 40_000, "val": 256, "test": 4000}
_GPT = Task(
    "GPT", 3_233_408, "Adam", "", text.BATCH, epochs=4, train=0, val=256, test=2048, iterations=120
)
FOUR_NODES = "gpt-four"
TASKS = {
    "gpt": _GPT,
    FOUR_NODES: replace(_GPT, model="GPT on four nodes", nodes=4),
    "resnet": replace(_RESNET, iterations=40, **_ONCE),
    "vit": replace(
        _VIT, recipe="vit_b_finetune --lr 1e-4 --head-factor 10", iterations=24, **_ONCE
    ),
    "resnet-epochs": _RESNET,  # these two repeat their images; they chose the learning rates
    "vit-epochs": _VIT,
    OVERFIT: replace(
        _RESNET, model="ResNet-50 that overfits", batch=16, epochs=15, train=640, val=100
    ),
}


def on_two_nodes(task: str) -> str:
    """Return the task that has the same training on two nodes."""
    return "gpt" if task == FOUR_NODES else task


@dataclass(frozen=True)
class Job:
    """A training on nodes of one rank.

    Attributes:
        method: One of `BASELINES`, `SPARSELOCO`, `TORCHFT`, or a method of the package.
        mbit: The rate of each node's link, in Mbit/s.
        flags: Further flags of the script.
        length: The steps, as a multiple of the task's. The schedule is stretched to them.
        round_trip: What the links add to the time of an answer, in milliseconds.
        prefix: The ``--method`` of ``consensus-opt run``, which then starts the baseline's script.
    """

    task: str
    launcher: str
    method: str
    seed: int
    nodes: int = 2
    mbit: float = FAST
    flags: str = ""
    length: float = 1
    round_trip: int = 0
    prefix: str = ""

    @classmethod
    def of(cls, run: store.Run) -> Job:
        """Return the job that has made a run."""
        return cls(**{each.name: run[each.name] for each in fields(cls) if each.name in run})

    @property
    def iterations(self) -> int:
        """The steps of an epoch."""
        task = TASKS[self.task]
        return round(self.length * task.iterations) or task.train // task.batch

    @property
    def steps(self) -> int:
        return self.iterations * TASKS[self.task].epochs

    @property
    def trainings(self) -> int:
        """The number of separate trainings, which divide the samples among them."""
        return self.nodes if self.method == NO_NETWORK else 1

    @property
    def credit(self) -> int:
        """The factor by which the job's link is faster than `mbit`, and its bytes count less.

        torchft sends 8 bits per parameter from GPUs, but cannot quantize on CPUs.
        """
        return 4 if self.method == TORCHFT else 1


def arguments(job: Job, images: Path, folder: Path) -> str:
    """Return the arguments of the script. The last one is the folder of its checkpoints."""
    task = TASKS[job.task]
    words = f"{images} --epochs {task.epochs} --seed {job.seed}"
    if task.recipe:
        words += f" --recipe {task.recipe}"
    else:
        words += f" --val {task.val // job.trainings} --test {task.test // job.trainings}"
    if task.iterations:
        words += f" --iterations {job.iterations} --no-broadcast-buffers"
    words += f" --batch-size {task.batch // job.nodes} {_method_flags(job, folder)}"
    if job.task == OVERFIT:
        words += " --update-bn"
    return f"{words} --checkpoints {folder}"


def commands(job: Job, images: Path, folder: Path) -> list[str]:
    """Return the command of each node; some launchers start all nodes from the first."""
    script = "examples/imagenet.py" if TASKS[job.task].recipe else f"{_SCRIPTS}/train_gpt.py"
    if job.method in _WRAPPERS:
        script = f"{_SCRIPTS}/{_WRAPPERS[job.method]} {script}"
    script += f" {arguments(job, images, folder)}"
    if job.method == NO_NETWORK:  # each node trains a model of its own, on its part of the samples
        alone = "deepspeed --num_accelerators 1" if job.launcher == "deepspeed" else "python"
        return [f"{alone} {script}/{m}" for m in range(job.nodes)]
    lines = launch.commands(job.launcher, script, folder, job.nodes, ranks=1)
    prefix = f"consensus-opt run --method {shlex.quote(job.prefix)} -- " if job.prefix else ""
    return [prefix + line for line in lines]


def _method_flags(job: Job, folder: Path) -> str:
    """Return the flags of the method and the job's own. DeepSpeed gets them in its JSON."""
    baseline = BASELINES.get(job.method)
    if job.method in (SPARSELOCO, TORCHFT):  # bf16 halves the time of a job that only gives a loss
        baseline = "--baseline --set bf16=true" if job.mbit == FAST else "--baseline"
    if job.launcher != "deepspeed":
        engine = "" if job.method == NO_NETWORK else _ENGINES.get(job.launcher, "")
        return f"{engine} {baseline or f'--method {job.method} --replica-size node'} {job.flags}"
    config = json.loads((ROOT / "examples" / "vit_quantized.json").read_text())
    config["consensus"] |= settings(job)  # a baseline drops the block
    (folder / "deepspeed.json").write_text(json.dumps(config))
    return f"--deepspeed {folder}/deepspeed.json {baseline or ''}"


def settings(job: Job) -> dict[str, object]:
    """Return the job's method as in DeepSpeed's block. Its flags have to be --period or --set."""
    found: dict[str, object] = {"method": job.method}
    words = shlex.split(job.flags.replace("--period ", "--set period="))
    for word in words[1::2]:
        key, value = word.split("=")
        with suppress(ValueError):  # a word needs no quotes
            value = json.loads(value)
        found[key] = value
    return found


def images_of(job: Job, cache: Path) -> Path:
    """Return the folder of the job's images, and write it if it is not there."""
    task = TASKS[job.task]
    if not task.recipe:
        return cache
    train, val, test = (count // job.trainings for count in (task.train, task.val, task.test))
    folder = cache / f"images-{train}-{val}-{test}"
    if not folder.exists():
        unfinished = folder.with_suffix(".partial")
        counts = f"--train {train} --val {val} --test {test}"
        launch.shell(f"python examples/image_folders.py {unfinished} {counts}").checked()
        unfinished.rename(folder)
    return folder


def run(job: Job, cache: Path) -> store.Run:
    """Run the job. Its time runs from the launcher's start to the end of the last process."""
    (found,) = run_in_turns([job], cache)
    return found


def run_in_turns(jobs: Sequence[Job], cache: Path) -> list[store.Run]:
    """Run jobs whose times are to be compared. They have to fit into memory together."""
    with ThreadPoolExecutor(len(jobs)) as threads, ExitStack() as stack:
        folders = [Path(stack.enter_context(TemporaryDirectory(dir=cache))) for _ in jobs]
        running = [
            stack.enter_context(_on_cluster(job, folder, threads))
            for job, folder in zip(jobs, folders, strict=True)
        ]
        turns.take_turns(running)
        return list(map(_result, jobs, folders, running, strict=True))


@contextmanager
def _on_cluster(job: Job, folder: Path, threads: Executor) -> Iterator[turns.SuspendableJob]:
    """Make the job's nodes. Its folder is inside the cache."""
    first, *others = commands(job, images_of(job, folder.parent), folder)
    if job.method == NO_NETWORK:  # each node prints its epochs, which could split a stamped line
        others = [f"{line} >/dev/null" for line in others]
    lines = [f"set -o pipefail; {first} 2>&1 | {_STAMPED}", *others]
    lines = [f"PYTHONPATH+={os.pathsep}{ROOT}/examples; {line}" for line in lines]
    bandwidth = job.credit * job.mbit * 1e6 / 8
    with network.cluster(job.nodes, bandwidth, job.round_trip / 1000, folder.name) as nodes:
        environment = launch.write_ssh(folder, nodes) | ENVIRONMENT | _HOROVOD
        start = partial(threads.submit, launch.on_nodes, lines, folder, _TIMEOUT, **environment)
        yield turns.SuspendableJob(nodes, start)


def _result(job: Job, folder: Path, ended: turns.SuspendableJob) -> store.Run:
    found = asdict(job) | read(ended.output, ended.clock)
    if job.task == OVERFIT:
        found |= _flatness(arguments(job, images_of(job, folder.parent), folder))
    return found | {
        "seconds": round(ended.clock(math.inf), 1),
        "sent": network.bytes_sent(ended.nodes[0]),
        "processor": processor(),
    }


def _flatness(arguments: str) -> store.Run:
    """Return the training accuracy of the exported model, its norm and its Inverse Mean Valley."""
    line = f"torchrun --standalone --nproc-per-node 2 examples/valley.py {arguments}"
    (found,) = _VALLEY.findall(launch.shell(line, **ENVIRONMENT).checked().output)
    return dict(zip(("fitted", "norm", "valley"), map(float, found), strict=True))


def read(output: str, clock: Callable[[float], float]) -> store.Run:
    """Return the times and the validation result of each epoch, and the final test.

    `clock` converts the time of day into that of the job. "evaluation" includes the checkpoint.
    "forward" is the CPU time of all forward passes, which shows how fast the shared cores were.
    """
    found: store.Run = {key: [] for key in ("ends", "val", "val_loss", "training", "evaluation")}
    found["forward"] = 0.0
    for line in _EPOCH.findall(output):
        end, accuracy, loss, training, forward, evaluation = map(float, line)
        trained = clock(end - evaluation)
        found["ends"].append(round(clock(end), 1))
        found["val"].append(accuracy)
        found["val_loss"].append(loss if math.isfinite(loss) else None)
        found["training"].append(round(trained - clock(end - evaluation - training), 2))
        found["evaluation"].append(round(clock(end) - trained, 2))
        found["forward"] = round(found["forward"] + forward, 2)
    test = _TEST.search(output)
    if test:
        found |= {"test": float(test[1]), "loss": None if test[2] == "nan" else float(test[2])}
    decisions = _DECISION.findall(output)
    if decisions:
        found["decisions"] = decisions
    compared = _COMPARED.findall(output)
    if compared:
        found["different"] = sum(int(different) for different, _ in compared)
        found["compared"] = sum(int(values) for _, values in compared)
    return found


def processor() -> str:
    """Name the processor with its generation, which a virtual machine leaves out of the name."""
    found = dict(re.findall(r"^(.+?)\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.M))
    return f"{found['model name']}, family {found['cpu family']}, model {found['model']}"
