"""Does all work on this machine's GPUs? Four ranks over NCCL, and trainings by every engine.

    make gpu

Ranks share a GPU where there are fewer. Each check runs in processes of its own, with a time limit;
one that fails is reported, and the others go on. ``--device cpu`` runs them over gloo.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector
from torch.optim import SGD

from benchmarks.common import data, launchers
from benchmarks.common.measuring import among_ranks, medians, write_json
from benchmarks.parity.runs import METHODS, stacked, train
from benchmarks.rounds import runs as rounds_runs
from benchmarks.train.launch import Worker, launch
from consensus_opt import (
    ConsensusOptimizer,
    Method,
    PeerError,
    consensus_control,
    dppf,
    gossip_sgd,
    local_sgd,
)
from consensus_opt.integrations.torch_distributed import TorchTransport

RANKS = 4
TIME = 480.0
"""Seconds for all checks together."""
LIMIT = 90.0
Findings = dict[str, Any]


def methods(worker: Worker) -> Findings:
    """Compare each method with the same training of stacked workers."""
    overlapped = {
        "overlap": {"method": "gossip_sgd", "topology": "ring", "overlap": True},
        "delay, bf16": {"method": "local_sgd", "period": 4, "delay": 2, "compress": "bf16"},
    }
    split, found = data.load("digits").to(worker.device), {}
    for name, recipe in {**METHODS, **overlapped}.items():
        everyone = worker.transport.gather(train(recipe, split, worker, 12)[0])
        expected = stacked(recipe, split, worker.size, 12)[0].cpu()
        found[name] = ((everyone - expected).abs().max() / expected.abs().max()).item()
    assert max(found.values()) < 0.01, found
    return {"largest difference, relative": found}


def compiled(worker: Worker) -> Findings:
    """Train a model whose parameters have odd sizes: compiled on rank 0, and as it is on others."""
    torch.manual_seed(0)
    model = Odd().to(worker.device)
    network = torch.compile(model) if worker.first else model
    inner = SGD(model.parameters(), lr=0.01)
    optimizer = ConsensusOptimizer(inner, local_sgd(4), transport=worker.transport)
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
    step = stepper(worker, local_sgd(1), TorchTransport(timeout=10.0))
    step()
    if worker.rank == dead:
        os._exit(0)
    begun, raised = time.perf_counter(), None
    try:
        step()
    except PeerError as error:
        raised = error
    assert raised is not None, "a round without one of the ranks raised nothing"
    assert raised.ranks == (dead,), raised
    return {"seconds": time.perf_counter() - begun, "message": str(raised)}


def waits(worker: Worker) -> Findings:
    """Count how often a step lets the host wait for the GPU: without a round, and with one."""
    if worker.device.type == "cpu":
        return {"left out": "there is no GPU to wait for"}
    allowed = {
        "local SGD": (local_sgd(2), 0),
        "gossip": (gossip_sgd("ring", 2), 0),
        "DPPF": (dppf(2), 1),
        "control": (consensus_control("ring", period=2), 2),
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


def synchronizations(action: Callable[[], Any]) -> int:
    """Return how often torch warns that the host waits for the GPU."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        action()
        torch.cuda.set_sync_debug_mode("default")
    return sum("synchronizing" in str(warning.message) for warning in caught)


def overlap(worker: Worker) -> Findings:
    """Time four steps with a round that is waited for, and with one that travels meanwhile."""
    contenders = {
        "no round": local_sgd(1 << 20),
        "a round": local_sgd(4),
        "overlap=True": local_sgd(4, overlap=True),
        "delay=4": local_sgd(4, delay=4),
        "delay=4, bf16": local_sgd(4, delay=4, compress="bf16"),
    }

    def period(step: Callable[[], None]) -> None:
        for _ in range(4):
            step()

    actions = {n: partial(period, stepper(worker, method)) for n, method in contenders.items()}
    seconds = medians(worker.transport, actions, repetitions=9, warm_up=2)
    return {"times four local steps": {n: s / seconds["no round"] for n, s in seconds.items()}}


def stepper(worker: Worker, method: Method, transport: Any = None) -> Callable[[], None]:
    """Return a training step of eight layers: on a GPU 8.4 M parameters, and 0.1 M without one."""
    batch, width = (8192, 1024) if worker.device.type == "cuda" else (64, 128)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(8))).to(worker.device)
    x = torch.randn(batch, width, device=worker.device)
    optimizer = ConsensusOptimizer(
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
    return rounds_runs.measure(9, worker.device)


CHECKS = {each.__name__: each for each in (methods, compiled, dead_rank, waits, overlap, cost)}
"""What ranks do together; rank 0 returns what it found."""
ENGINES = {
    "fsdp2": ("torch", "torchrun", ["--sharding=fsdp2"]),
    "zero3": ("deepspeed", "torchrun", ["--sharding=zero3"]),
    "horovod": ("horovod", "horovodrun-gloo", ["--engine=horovod"]),
    "mpi": ("mpi4py", "mpirun", ["--engine=mpi"]),
}
"""Whole trainings: the package that each needs, its launcher, and options of `benchmarks.train`."""


def be_checked(name: str, device: str, file: Path) -> NoReturn:
    """Be one of the ranks of a check."""
    with launch(device, "torch") as worker:
        found = CHECKS[name](worker)
        if worker.first:
            file.write_text(json.dumps(found))
        os._exit(0)  # NCCL may wait for ever for a rank that is dead


def train_by(engine: str, device: str, timeout: float) -> Findings:
    """Train digits by an engine."""
    _, launcher, options = ENGINES[engine]
    with tempfile.TemporaryDirectory() as out:
        line = ["--epochs=8", f"--device={device}", f"--out={out}", *options]
        ended = launchers.run(launcher, RANKS, "benchmarks.train", line, timeout)
        if ended.status:
            raise RuntimeError(f"{launcher} ended with status {ended.status}:\n{ended.output}")
        accuracy = json.loads(Path(out, "result.json").read_text())["test_accuracy"]
    assert accuracy > 0.8, accuracy
    return {"accuracy": accuracy}


def check(name: str, device: str, timeout: float) -> Findings:
    """Run one check in processes of its own, and return what came out, or what went wrong."""
    if name in ENGINES and not find_spec(ENGINES[name][0]):
        return {"left out": f"{ENGINES[name][0]} is not installed"}
    begun = time.monotonic()
    try:
        if name in ENGINES:
            found = train_by(name, device, timeout)
        else:
            line = [f"--device={device}", f"--check={name}"]
            found = among_ranks("torchrun", RANKS, "benchmarks.gpu", line, timeout)
    except (RuntimeError, AssertionError, OSError) as error:
        found = {"failed": str(error)[-3000:]}
    return {"took": round(time.monotonic() - begun, 1), **found}


def main(arguments: Sequence[str] | None = None) -> int:
    """Make all checks; the exit status is 1 where one of them failed."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    everything = [*CHECKS, *ENGINES]
    parser.add_argument("--checks", nargs="+", choices=everything, default=everything)
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--json", type=Path, help="where to write what was found")
    parser.add_argument("--check", choices=CHECKS, help=argparse.SUPPRESS)
    parser.add_argument("--rank-of", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.check:
        be_checked(options.check, options.device, options.rank_of)
    if options.device == "cuda" and not torch.cuda.is_available():
        print("torch finds no GPU here: nothing was checked, and nothing written")
        return 0
    gpu = torch.cuda.get_device_name() if options.device == "cuda" else "none"
    results: Findings = {"gpu": gpu, "torch": torch.__version__, "ranks": RANKS}
    end = time.monotonic() + TIME
    for name in options.checks:
        results[name] = check(name, options.device, max(1.0, min(LIMIT, end - time.monotonic())))
        print(f"{name}: {json.dumps(results[name], indent=1)}", flush=True)
        write_json(options.json, results)
    return int(any("failed" in results[name] for name in options.checks))


if __name__ == "__main__":
    sys.exit(main())
