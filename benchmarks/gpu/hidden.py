"""What a step of `controlled_streaming()` and of `quantized_gradients()` costs on GPUs.

These are the trainings of `benchmarks.step_cost`, with the recommended lines under one launcher.
Control is held at its usual levels, so that timings repeat.

`make gpu` runs this on one node, whose ranks form two workers. To measure your network, start it on
all nodes with the launcher and options of your training; each node is then a worker:

    torchrun ... -m benchmarks.gpu.hidden torchrun
    deepspeed ... --module benchmarks.gpu.hidden deepspeed
    horovodrun ... python -m benchmarks.gpu.hidden horovodrun
    mpirun ... python -m benchmarks.gpu.hidden mpirun
"""

import argparse
import gc
import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import consensus_opt as co
from benchmarks.common.measuring import command_line, medians, write_json
from benchmarks.common.report import markdown
from benchmarks.gpu.paced import Paced, batch_for
from benchmarks.step_cost.models import MODELS, Model
from benchmarks.train.launch import Worker, launch
from consensus_opt.backends.launcher import local_size
from consensus_opt.compression.gradients import self_check as quantized
from consensus_opt.compression.parameters.self_check import has_kernels

LAUNCHERS = {
    "torchrun": ("torch", "torchrun", "torch"),
    "deepspeed": ("deepspeed", "deepspeed", "deepspeed"),
    "horovodrun": ("horovod", "horovodrun-gloo", "horovod"),
    "mpirun": ("mpi4py", "mpirun", "mpi"),
}
"""For each one the package that it needs, its kind in `launchers`, and its engine in `launch`."""
STEPS = {"cuda": 8, "cpu": 3}
"""By device, the steps of a timing."""
TIMINGS = "fp32", "fp16", "background", "background, awaited", "waiting"
"""The launcher's own all-reduce, and our steps; each is compared with steps without rounds."""
QUANTIZED = "quantized gradients"
_MEASURABLE = 0.03
"""The share of a step that an awaited round has to take, for its hidden share to mean something."""

Training = tuple[Callable[[], None], Any]
"""A step, and its `ConsensusOptimizer` if it has one."""


def ours(worker: Worker, model: Paced, inner: Any, **options: Any) -> Training:
    """Set up a training as the docs tell the users of this engine to."""
    if worker.engine == "deepspeed":
        from consensus_opt.integrations.deepspeed import consensus_of

        step, engine = _under_deepspeed(model, inner, consensus=options)
        return step, consensus_of(engine)
    wrap: Any = co.ConsensusOptimizer
    if worker.engine == "horovod":
        from consensus_opt.integrations.horovod import DistributedOptimizer

        wrap = DistributedOptimizer
    network = DistributedDataParallel(model) if worker.engine == "torch" else model
    optimizer = wrap(inner, model=network, **options)
    return partial(_step, network, optimizer), optimizer


def theirs(worker: Worker, model: Paced, inner: Any, dtype: str) -> Training:
    """Set up a training with the engine's own all-reduce of gradients, in "fp32" or "fp16"."""
    network: nn.Module = model
    if worker.engine == "deepspeed":
        return _under_deepspeed(model, inner, communication_data_type=dtype)[0], None
    if worker.engine == "torch":
        network = DistributedDataParallel(model)
        if dtype == "fp16":
            network.register_comm_hook(None, fp16_compress_hook)
    elif worker.engine == "horovod":
        import horovod.torch as hvd

        named = model.named_parameters(prefix=dtype)
        compression = hvd.Compression.fp16 if dtype == "fp16" else hvd.Compression.none
        inner = hvd.DistributedOptimizer(inner, named, compression)
    else:
        inner.register_step_pre_hook(lambda *_: _all_reduce_on_host(worker, model))
    return partial(_step, network, inner), None


def _step(network: nn.Module, optimizer: Any) -> None:
    optimizer.zero_grad()
    network().backward()
    optimizer.step()


def _under_deepspeed(model: Paced, inner: Any, **config: Any) -> tuple[Callable[[], None], Any]:
    import deepspeed

    config |= {"train_micro_batch_size_per_gpu": 1}
    engine = deepspeed.initialize(model=model, optimizer=inner, config=config)[0]

    def step() -> None:
        engine.backward(engine())
        engine.step()

    return step, engine


def _all_reduce_on_host(worker: Worker, model: Paced) -> None:
    gradients = [p.grad for p in model.parameters()]
    worker.transport.mean(flat := parameters_to_vector(gradients))
    vector_to_parameters(flat, gradients)


def measure(worker: Worker, model: Model) -> dict[str, Any]:
    """Return the seconds of a step without rounds, with `QUANTIZED`, and of the `TIMINGS`."""
    steps, is_on_gpu = STEPS[worker.device.type], worker.device.type == "cuda"
    ranks = local_size() or worker.size
    workers = max(2, worker.size // ranks)
    replica_size = "node" if ranks < worker.size else worker.size // 2
    shapes = model.shapes if is_on_gpu else [(min(each[0], 300),) for each in model.shapes[:8]]
    batch = batch_for(model.seconds / len(shapes), worker.device) if is_on_gpu else 1
    torch.manual_seed(worker.rank)

    def start(set_up: Callable[..., Training], **options: Any) -> Training:
        network = Paced(shapes, batch, worker.device)
        return set_up(worker, network, model.optimizer(network.parameters(), lr=1e-4), **options)

    def run(step: Callable[[], None], optimizer: Any, awaits: bool = False) -> None:
        for number in range(1, steps + 1):
            step()
            if optimizer is not None and (awaits or number == steps):
                optimizer.connect()  # waits for the round in flight

    methods = {"no rounds": co.local_sgd(1 << 20), **model.levels(workers)}
    methods[QUANTIZED] = co.quantized_gradients()
    streamed = {n: start(ours, method=m, replica_size=replica_size) for n, m in methods.items()}
    dtypes = TIMINGS[: 1 if worker.engine == "mpi" else 2]
    trainings = streamed | {dtype: start(theirs, dtype=dtype) for dtype in dtypes}
    actions = {name: partial(run, *each) for name, each in trainings.items()}
    actions["background, awaited"] = partial(run, *streamed["background"], awaits=True)
    seconds = {n: s / steps for n, s in medians(worker.transport, actions, 3, warm_up=1).items()}
    for _, optimizer in streamed.values():
        with optimizer.averaged():  # no message stays in flight
            pass
    optimizer = streamed["waiting"][1]
    return seconds | {
        "mean": model.mean_step(workers, seconds["background"], seconds["waiting"]),
        "workers": f"{optimizer.transport.size} x {worker.size // optimizer.transport.size}",
        "rounds": optimizer.rounds,
        "kernels": is_on_gpu
        and has_kernels(worker.device)
        and quantized.has_kernels(worker.device),
    }


def measure_all(worker: Worker) -> dict[str, Any]:
    """Measure one model after the other."""
    found = {}
    for name, model in MODELS.items():
        found[name] = measure(worker, model)
        gc.collect()  # hooks hold the trainings in cycles
    return found


def table(results: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a Markdown table of what `measure_all` found; steps are multiples of "no rounds"."""
    headings = ["launcher", "model", "workers x ranks", "kernels", "no rounds"]
    headings += [*TIMINGS, "mean", "hidden", QUANTIZED]
    rows = []
    for launcher, found in results.items():
        cells = [[name, *_cells(found[name])] for name in MODELS if name in found]
        for each in cells or [[found.get("left out", "failed")]]:
            rows += [[launcher, *each] + [""] * (len(headings) - len(each) - 1)]
    return markdown(headings, rows)


def _cells(found: Mapping[str, Any]) -> list[str]:
    none, streamed, awaited = (found[each] for each in ("no rounds", *TIMINGS[2:4]))
    is_measurable = awaited - none > _MEASURABLE * none
    hidden = f"{(awaited - streamed) / (awaited - none):.0%}" if is_measurable else "too short"
    ratios = (f"{found[each] / none:.2f}" if each in found else "" for each in (*TIMINGS, "mean"))
    kernels = "fused" if found["kernels"] else "plain"
    in_few_bits = f"{found[QUANTIZED] / none:.2f}"
    return [found["workers"], kernels, f"{1000 * none:.1f} ms", *ratios, hidden, in_few_bits]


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
    parser.add_argument("--device", choices=STEPS, default="cuda")
    parser.add_argument("--plain", action="store_true", help="without the fused kernels")
    parser.add_argument("--local_rank", help=argparse.SUPPRESS)  # the deepspeed launcher adds it
    options = parser.parse_args()
    os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")
    if options.plain:
        os.environ["CONSENSUS_OPT_KERNELS"] = "0"
    if options.launcher == "horovodrun":
        os.environ.setdefault("HOROVOD_DYNAMIC_PROCESS_SETS", "1")
    with launch(options.device, LAUNCHERS[options.launcher][2]) as worker:
        found = measure_all(worker)
        if worker.first:
            write_json(options.rank_of or options.json, found)
            print(f"{setting(options.device)}\n\n{table({options.launcher: found})}")


if __name__ == "__main__":
    main()
