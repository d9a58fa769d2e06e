"""Is the round of `controlled_streaming()` hidden? The recommended lines, under one launcher.

The shares are fixed at what control usually chooses, so that timings repeat: with Adam a quarter of
the model in the background, and with SGD two exchanges for which each step waits.

`make gpu` runs this on one node, whose ranks form two workers. To measure your network, start it on
all nodes with the launcher and options of your training; each node is then a worker:

    torchrun ... -m benchmarks.gpu.hidden torchrun
    deepspeed ... --module benchmarks.gpu.hidden deepspeed
    horovodrun ... python -m benchmarks.gpu.hidden horovodrun
    mpirun ... python -m benchmarks.gpu.hidden mpirun
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import consensus_opt as co
from benchmarks.common.measuring import command_line, medians, write_json
from benchmarks.train.launch import Worker, launch
from consensus_opt.backends.launcher import local_size

LAUNCHERS = {
    "torchrun": ("torch", "torchrun", "torch"),
    "deepspeed": ("deepspeed", "deepspeed", "deepspeed"),
    "horovodrun": ("horovod", "horovodrun-gloo", "horovod"),
    "mpirun": ("mpi4py", "mpirun", "mpi"),
}
"""For each one the package that it needs, its kind in `launchers`, and its engine in `launch`."""
SIZES = {"cuda": (8192, 2048, 20), "cpu": (16, 64, 3)}
"""By device: the batch, the width of eight layers (34 M parameters on a GPU), steps in a timing."""
TIMINGS = {
    "no rounds": co.local_sgd(1 << 20),
    "in the background": co.controlled_streaming(share=0.25),
    "that round awaited": co.controlled_streaming(share=0.25, delay=1),
    "steps that wait": co.controlled_streaming(share=2),
}
_MEASURABLE = 0.03
"""The share of a step that an awaited round has to take, for its hidden share to mean something."""

Training = tuple[Callable[[Tensor], None], Any]
"""A step on a batch, and its `ConsensusOptimizer`."""


def training(worker: Worker, model: nn.Module, method: co.Method, replica_size: Any) -> Training:
    """Set up a training as the docs tell the users of this engine to."""
    optimizer: Any = torch.optim.AdamW(model.parameters(), lr=1e-4)
    if worker.engine == "deepspeed":
        return _under_deepspeed(model, optimizer, {"method": method, "replica_size": replica_size})
    wrap: Any = co.ConsensusOptimizer
    if worker.engine == "horovod":
        from consensus_opt.integrations.horovod import DistributedOptimizer

        wrap = DistributedOptimizer
    elif worker.engine == "torch":
        model = DistributedDataParallel(model)
    optimizer = wrap(optimizer, method=method, model=model, replica_size=replica_size)

    def step(x: Tensor) -> None:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()

    return step, optimizer


def _under_deepspeed(model: nn.Module, optimizer: Any, block: dict[str, Any]) -> Training:
    import deepspeed

    from consensus_opt.integrations.deepspeed import consensus_of

    config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 1}}
    config["consensus"] = block
    engine = deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]

    def step(x: Tensor) -> None:
        engine.backward(engine(x).square().mean())
        engine.step()

    return step, consensus_of(engine)


def measure(worker: Worker) -> dict[str, Any]:
    """Return the seconds of a step for each of the `TIMINGS`."""
    batch, width, steps = SIZES[worker.device.type]
    replica_size = "node" if (local_size() or worker.size) < worker.size else worker.size // 2
    torch.manual_seed(worker.rank)
    x = torch.randn(batch, width, device=worker.device)

    def start(method: co.Method) -> Training:
        model = nn.Sequential(*(nn.Linear(width, width) for _ in range(8))).to(worker.device)
        return training(worker, model, method, replica_size)

    def run(step: Callable[[Tensor], None], optimizer: Any, awaits: bool) -> None:
        for number in range(1, steps + 1):
            step(x)
            if awaits or number == steps:
                optimizer.connect()  # waits for the round in flight

    trainings = {name: start(method) for name, method in TIMINGS.items()}
    actions = {n: partial(run, *each, n == "that round awaited") for n, each in trainings.items()}
    seconds = medians(worker.transport, actions, 3, warm_up=1)
    _, optimizer = trainings["in the background"]
    workers = optimizer.transport.size
    found = {"workers": f"{workers} x {worker.size // workers}", "rounds": optimizer.rounds}
    for _, each in trainings.values():
        with each.averaged():  # no message stays in flight
            pass
    return found | {name: each / steps for name, each in seconds.items()}


def table(results: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a Markdown table of what `measure` found, by launcher."""
    rows = [["launcher", "workers x ranks", *TIMINGS, "hidden"], ["---"] * 7]
    for name, found in results.items():
        if "workers" not in found:
            rows.append([name, found.get("left out", "failed"), *[""] * 5])
            continue
        none, streamed, awaited, _ = (found[timing] for timing in TIMINGS)
        is_measurable = awaited - none > _MEASURABLE * none
        hidden = f"{(awaited - streamed) / (awaited - none):.0%}" if is_measurable else "too short"
        times = (f"{1000 * found[timing]:.1f} ms" for timing in TIMINGS)
        rows.append([name, found["workers"], *times, hidden])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def setting(device: str) -> str:
    """Return a line that names the hardware and the versions."""
    versions = f"torch {torch.__version__}, consensus-opt {co.__version__}"
    if device == "cpu":
        return f"CPUs only; {versions}"
    nccl = ".".join(map(str, torch.cuda.nccl.version()))
    gpus = f"{torch.cuda.device_count()} x {torch.cuda.get_device_name()} per node"
    return f"{gpus}; CUDA {torch.version.cuda}, NCCL {nccl}, {versions}"


def main() -> None:
    """Be one rank."""
    parser = command_line("gpu.hidden", __doc__)
    parser.add_argument("launcher", choices=LAUNCHERS)
    parser.add_argument("--device", choices=SIZES, default="cuda")
    parser.add_argument("--local_rank", help=argparse.SUPPRESS)  # the deepspeed launcher adds it
    options = parser.parse_args()
    os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")
    if options.launcher == "horovodrun":
        os.environ.setdefault("HOROVOD_DYNAMIC_PROCESS_SETS", "1")
    with launch(options.device, LAUNCHERS[options.launcher][2]) as worker:
        found = measure(worker)
        if worker.first:
            write_json(options.rank_of or options.json, found)
            print(f"{setting(options.device)}\n\n{table({options.launcher: found})}")


if __name__ == "__main__":
    main()
