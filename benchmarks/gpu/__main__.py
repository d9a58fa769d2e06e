"""Do the methods work on this node's GPUs, and what do they cost there?

    make gpu

It runs `consensus-opt verify` first, then the checks that verify lacks, then the three studies of
the manual's GPU page, and last the timings under each launcher. Checks have four ranks, or two on a
single GPU. Each one has its own processes and a time limit; one that fails is reported, and the
others go on. Results replace those of the same checks in the file, and `--tables` prints them.
`--device cpu` tries the programs over gloo, with small models.
"""

import argparse
import json
import os
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NoReturn

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector
from torch.optim import SGD

import consensus_opt as co
from benchmarks.common import launchers
from benchmarks.common.measuring import among_ranks, command_line, medians, write_json
from benchmarks.common.shapes import resnet50
from benchmarks.gpu import example, launcher_steps, links, losses, steps, verify
from benchmarks.gpu.steps import synchronizations
from benchmarks.rounds import runs as rounds_runs
from benchmarks.train.launch import Worker, launch
from consensus_opt.backends.launcher import STORE
from consensus_opt.elastic import store
from consensus_opt.integrations.torch_distributed import TorchTransport
from consensus_opt.verify.job import software

TIME = 2700.0
"""Seconds for all checks together."""
LIMIT = 180.0
Findings = dict[str, Any]


def compiled(worker: Worker) -> Findings:
    """Train a model whose parameters have odd sizes: compiled on rank 0, and as it is on others."""
    torch.manual_seed(0)
    model = Odd().to(worker.device)
    network = torch.compile(model) if worker.first else model
    inner = SGD(model.parameters(), lr=0.01)
    optimizer = co.ConsensusOptimizer(inner, co.local_sgd(4), transport=worker.transport)
    for _ in range(7):  # all of them on the same data; the last three steps without a round
        optimizer.zero_grad()
        network(torch.randn(16, 33, device=worker.device)).square().mean().backward()
        optimizer.step()
    ranks = worker.transport.gather(parameters_to_vector(model.parameters()))
    difference = (ranks[0] - ranks[-1]).abs().max().item()
    assert difference < 1e-3, difference
    return {"largest difference": difference}


class Odd(nn.Module):
    """A scale, and layers behind it that begin at odd places if parameters are packed."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(1.0))
        self.layers = nn.Sequential(nn.Linear(33, 65), nn.GELU(), nn.Linear(65, 7))

    def forward(self, x: Tensor) -> Tensor:
        """Return 7 numbers for each row."""
        outputs: Tensor = self.scale * self.layers(x)
        return outputs


def dead_rank(worker: Worker) -> Findings:
    """Let the last rank end without a word; the others have to name it in time."""
    dead = worker.size - 1
    step = stepper(worker, co.controlled_streaming(share=0.25), TorchTransport(timeout=10.0))
    for _ in range(4):
        step()
    if worker.rank == dead:
        os._exit(0)
    begun = time.perf_counter()
    raised = None
    try:
        for _ in range(4):  # a round in the background fails in a later step
            step()
    except co.PeerError as error:
        raised = error
    assert raised is not None, "a round without one of the ranks raised nothing"
    assert raised.ranks == (dead,), raised
    return {"seconds": time.perf_counter() - begun, "message": str(raised)}


def elastic(worker: Worker) -> Findings:
    """Let each rank be a node of an elastic job; the last one dies with a round in flight."""
    bound: SimpleQueue[store.Address] = SimpleQueue()
    if worker.first:
        arguments = store.Address.parse(":0"), store.Settings(worker.size, 5.0, True), bound.put
        threading.Thread(target=store.serve, args=arguments, daemon=True).start()
    port = worker.transport.gather(torch.tensor([bound.get().port if worker.first else 0]))[0]
    torch.distributed.destroy_process_group()
    os.environ.update({STORE: f":{int(port)}", "RANK": "0", "WORLD_SIZE": "1"})
    model = Odd().to(worker.device)
    method = co.controlled_streaming(share=0.25)
    optimizer = co.ConsensusOptimizer(SGD(model.parameters(), lr=0.01), method, model=model)
    for step in optimizer.steps(16):
        if step == 7 and worker.rank == worker.size - 1:
            os._exit(0)
        optimizer.zero_grad()
        model(torch.randn(16, 33, device=worker.device)).square().mean().backward()
        optimizer.step()
    optimizer.synchronize()
    found = {"nodes": optimizer.transport.size, "rounds": optimizer.rounds}
    assert found["nodes"] == worker.size - 1, found
    assert found["rounds"] >= (12 if worker.size > 2 else 5), found  # a single node has none
    assert optimizer.consensus_distance() < 1e-5
    time.sleep(worker.first)  # the others may need its store for their last vote
    return found


def waits(worker: Worker) -> Findings:
    """Count how often a step lets the host wait for the GPU: without a round, and with one."""
    if worker.device.type == "cpu":
        return {"left out": "there is no GPU to wait for"}
    allowed = {  # one wait of each round checks that the parameters are finite
        "controlled_streaming": (co.controlled_streaming(share=0.25), 0),
        "quantized_gradients": (co.quantized_gradients(), 0),
        "local SGD": (co.local_sgd(2), 1),
        "gossip": (co.gossip_sgd("ring", 2), 1),
        "streaming": (co.streaming(), 0),
        "DPPF": (co.dppf(2), 2),
        "control": (co.consensus_control("ring", period=2), 3),
    }
    found = {}
    for name, (method, _) in allowed.items():
        step = stepper(worker, method)
        for _ in range(4):  # what happens once, and an even number of steps
            step()
        found[name] = [synchronizations(step), synchronizations(step)]
    for name, (_, most) in allowed.items():
        assert found[name] <= [0, most], found
    return {"waits without and with a round": found}


def overlap(worker: Worker) -> Findings:
    """Time steps with rounds that are waited for, and with rounds in the background."""
    contenders = {
        "no round": co.local_sgd(1 << 20),
        "controlled_streaming(share=0.25)": co.controlled_streaming(share=0.25),
        "controlled_streaming(share=2)": co.controlled_streaming(share=2),
        "quantized_gradients()": co.quantized_gradients(),
        "streaming()": co.streaming(),
        "a round": co.local_sgd(4),
        "overlap=True": co.local_sgd(4, overlap=True),
        "delay=4": co.local_sgd(4, delay=4),
        "delay=4, bf16": co.local_sgd(4, delay=4, compress="bf16"),
    }

    def periods(step: Callable[[], None]) -> None:
        for _ in range(40):  # a timing ends by waiting for the GPU, and so for the last round
            step()

    actions = {n: partial(periods, stepper(worker, method)) for n, method in contenders.items()}
    seconds = medians(worker.transport, actions, repetitions=3, warm_up=1)
    return {"times local steps": {n: s / seconds["no round"] for n, s in seconds.items()}}


def stepper(worker: Worker, method: co.Method, transport: Any = None) -> Callable[[], None]:
    """Return a training step of eight layers: on a GPU 8.4 M parameters, and 0.1 M without one."""
    batch, width = (2048, 1024) if worker.device.type == "cuda" else (64, 128)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(8))).to(worker.device)
    model = DistributedDataParallel(model) if method.gradient_bits else model
    x = torch.randn(batch, width, device=worker.device)
    optimizer = co.ConsensusOptimizer(
        SGD(model.parameters(), lr=1e-3),
        method,
        transport=transport or worker.transport,
        total_steps=1000,
    )

    def step() -> None:
        optimizer.zero_grad()
        F.mse_loss(model(x), x).backward()
        optimizer.step()

    return step


def cost(worker: Worker) -> Findings:
    """Time rounds of ResNet-50's size beside a bare all-reduce, with the memory that they take."""
    shapes = resnet50()[: 161 if worker.device.type == "cuda" else 40]
    return rounds_runs.measure(shapes, 9, device=worker.device)


VERIFY = {
    "verify": ("torch", "torchrun", ""),
    "verify_horovod": ("horovod", "horovodrun-gloo", "horovod"),
    "verify_mpi": ("mpi4py", "mpirun", "mpi"),
}
"""Runs of `consensus-opt verify`: the package that each needs, its launcher, and its `--engine`."""
CHECKS = {each.__name__: each for each in (compiled, dead_rank, elastic, waits)}
TIMINGS = {each.__name__: each for each in (overlap, cost)}
TOGETHER = CHECKS | TIMINGS
"""What ranks do together; rank 0 returns what it found."""
STUDIES = {"steps": steps, "losses": losses, "links": links}
"""Each of these modules has `measure_all` for one process, and a `table` of its results."""
STEP_COSTS = {name: [name] for name in launcher_steps.LAUNCHERS} | {
    "plain": ["torchrun", "--plain"]
}
"""The arguments of `launcher_steps`."""
EXAMPLES = {
    "ddp": ("torch", "torchrun", "torch"),
    "horovod": ("horovod", "horovodrun-gloo", "horovod"),
    "mpi": ("mpi4py", "mpirun", "mpi"),
}
"""Trainings by examples/imagenet.py: the package that each needs, its launcher, and its engine."""


def be_checked(name: str, device: str, file: Path) -> NoReturn:
    """Be one of the ranks of a check, or the process of a study."""
    if name in STUDIES:
        write_json(file, STUDIES[name].measure_all(torch.device(device)))
        os._exit(0)
    with launch(device, "torch") as worker:
        found = TOGETHER[name](worker)
        if worker.first:
            file.write_text(json.dumps(found))
        os._exit(0)  # NCCL may wait for ever for a rank that is dead


def check(name: str, device: str, ranks: int, timeout: float) -> Findings:
    """Run one check in processes of its own, and return what came out, or what went wrong."""
    usual = "torch", "torchrun", "torch"
    package, kind, engine = (VERIFY | EXAMPLES | launcher_steps.LAUNCHERS).get(name, usual)
    if not find_spec(package):
        return {"left out": f"{package} is not installed"}
    if kind == "mpirun" and not shutil.which(kind):
        return {"left out": "mpirun is not installed"}
    if name in EXAMPLES and not example.has_torchvision():
        return {"left out": "torchvision is not installed"}
    begun = time.monotonic()
    try:
        if name in VERIFY:
            found = verify.run(engine, kind, device, ranks, timeout)
        elif name in EXAMPLES:
            found = example.train(engine, kind, device, ranks, timeout)
        elif name in STUDIES:
            found = _study(name, device, timeout)
        elif name in STEP_COSTS:
            line = [*STEP_COSTS[name], f"--device={device}"]
            found = among_ranks(kind, ranks, launcher_steps.__name__, line, timeout)
        else:
            line = [f"--device={device}", f"--check={name}"]
            found = among_ranks("torchrun", ranks, "benchmarks.gpu", line, timeout)
    except (RuntimeError, AssertionError, OSError) as error:
        found = {"failed": str(error)[-3000:]}
    return {"took": round(time.monotonic() - begun, 1), **found}


def _study(name: str, device: str, timeout: float) -> Findings:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "results.json")
        line = [f"--device={device}", f"--check={name}", f"--rank-of={file}"]
        launchers.execute([sys.executable, "-m", "benchmarks.gpu", *line], timeout).checked()
        return json.loads(file.read_text())


def setting(device: str) -> str:
    """Name the hardware and the versions."""
    if device == "cpu":
        return f"CPUs only; {software()}"
    return f"{torch.cuda.device_count()} x {torch.cuda.get_device_name()}; {software()}"


def tables(results: Findings) -> str:
    """Return the tables of the studies and of the launchers that have results."""
    parts = [
        f"{name}, on {found['setting']}\n\n{study.table(found)}"
        for name, study in STUDIES.items()
        if (found := results.get(name)) and "failed" not in found
    ]
    if timed := {" ".join(a): results[n] for n, a in STEP_COSTS.items() if n in results}:
        parts.append(launcher_steps.table(timed))
    return "\n\n".join(parts)


def main(arguments: Sequence[str] | None = None) -> int:
    """Make all checks; the exit status is 1 where one of them failed."""
    parser = command_line("gpu", __doc__)
    everything = [*VERIFY, *CHECKS, *EXAMPLES, *STUDIES, *STEP_COSTS, *TIMINGS]
    parser.add_argument("--checks", nargs="+", choices=everything, default=everything)
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--ranks", type=int, choices=(2, 4), help="default: 4, or 2 on one GPU")
    parser.add_argument("--tables", action="store_true", help="only print what the file holds")
    parser.add_argument("--check", choices=[*TOGETHER, *STUDIES], help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.check:
        be_checked(options.check, options.device, options.rank_of)
    is_stored = options.json is not None and options.json.exists()
    results: Findings = json.loads(options.json.read_text()) if is_stored else {}
    if options.tables:
        print(tables(results))
        return 0
    if options.device == "cuda" and not torch.cuda.is_available():
        print("torch finds no GPU here: nothing was checked, and nothing written")
        return 0
    gpus = torch.cuda.device_count() if options.device == "cuda" else 0
    ranks = options.ranks or (2 if gpus == 1 else 4)
    if 0 < gpus < ranks:
        print("Ranks share a GPU, which NCCL does not support: a check that hangs may be NCCL's.")
    end = time.monotonic() + TIME
    for name in dict.fromkeys(options.checks):
        limit = 2 * LIMIT if name in VERIFY else LIMIT  # it is the first to compile the kernels
        limit = 5 * LIMIT if name in STUDIES else limit
        timeout = max(1.0, min(limit, end - time.monotonic()))
        found = check(name, options.device, ranks, timeout)
        results[name] = {"setting": setting(options.device), **found}
        print(f"{name}: {json.dumps(results[name], indent=1)}", flush=True)
        write_json(options.json, results)
    failed = [name for name in options.checks if "failed" in results[name]]
    print(f"\nFailed checks: {', '.join(failed) or 'none'}\n\n{tables(results)}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
