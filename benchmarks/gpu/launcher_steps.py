"""What quantized and low-rank gradients cost a step on GPUs, under one launcher.

The models have the parameters and the step times of ResNet-50 and ViT-B. Their gradients are noise,
from which control could not choose ranks, so `share=` fixes them.

`make gpu` runs this on one node, whose ranks form two workers. To measure your network, start it on
all nodes with the launcher and options of your training; each node is then a worker:

    torchrun ... -m benchmarks.gpu.launcher_steps torchrun
    deepspeed ... --module benchmarks.gpu.launcher_steps deepspeed
    horovodrun ... python -m benchmarks.gpu.launcher_steps horovodrun
    mpirun ... python -m benchmarks.gpu.launcher_steps mpirun
"""

import argparse
import gc
import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import consensus_opt as co
from benchmarks.common.measuring import command_line, medians, write_json
from benchmarks.common.report import markdown
from benchmarks.common.shapes import Shapes, resnet50, vit_b
from benchmarks.gpu.paced import Paced, batch_for
from benchmarks.train.launch import Worker, launch
from consensus_opt.backends.launcher import local_size
from consensus_opt.compression.gradients import self_check as quantized
from consensus_opt.compression.gradients.low_rank import self_check as low_rank
from consensus_opt.gradient_sync.low_rank.control import Reading

LAUNCHERS = {
    "torchrun": ("torch", "torchrun", "torch"),
    "deepspeed": ("deepspeed", "deepspeed", "deepspeed"),
    "horovodrun": ("horovod", "horovodrun-gloo", "horovod"),
    "mpirun": ("mpi4py", "mpirun", "mpi"),
}
"""For each one the package that it needs, its kind in `launchers`, and its engine in `launch`."""
STEPS = {"cuda": 8, "cpu": 3}
"""By device, the steps of a timing."""
DTYPES = "fp32", "fp16"
"""Those of the launcher's own all-reduce."""
METHODS = {
    "quantized gradients": co.quantized_gradients(),
    "low-rank gradients": co.low_rank_gradients(share=1 / 16),
}
ALONE = "no network"
"""A step in which the workers send each other nothing."""
_WARM_UP = 3
"""So many timings are left out, because low-rank gradients send 4 bits in their first steps."""


class Model(NamedTuple):
    """Its parameters, its optimizer, and the seconds of its forward and backward pass."""

    shapes: Shapes
    optimizer: Callable[..., torch.optim.Optimizer]
    seconds: float


MODELS = {
    "ResNet-50": Model(resnet50(), partial(torch.optim.SGD, momentum=0.9), 0.07),
    "ViT-B": Model(vit_b(), torch.optim.AdamW, 0.13),
}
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
    """Return the seconds of a step `ALONE`, with the `METHODS`, and with the `DTYPES`."""
    steps, is_on_gpu = STEPS[worker.device.type], worker.device.type == "cuda"
    ranks = local_size() or worker.size
    replica_size = "node" if ranks < worker.size else worker.size // 2
    small = [tuple(min(side, 128) for side in shape) for shape in model.shapes[:8]]
    shapes = model.shapes if is_on_gpu else small
    batch = batch_for(model.seconds / len(shapes), worker.device) if is_on_gpu else 1
    torch.manual_seed(worker.rank)

    def start(set_up: Callable[..., Training], **options: Any) -> Training:
        network = Paced(shapes, batch, worker.device)
        return set_up(worker, network, model.optimizer(network.parameters(), lr=1e-4), **options)

    def run(step: Callable[[], None]) -> None:
        for _ in range(steps):
            step()

    methods = {ALONE: co.local_sgd(1 << 20), **METHODS}
    trainings = {
        name: start(ours, method=method, replica_size=replica_size)
        for name, method in methods.items()
    }
    dtypes = DTYPES[: 1 if worker.engine == "mpi" else 2]
    trainings |= {dtype: start(theirs, dtype=dtype) for dtype in dtypes}
    actions = {name: partial(run, step) for name, (step, _) in trainings.items()}
    seconds = medians(worker.transport, actions, 3, warm_up=_WARM_UP)
    _, optimizer = trainings[ALONE]
    optimizer.synchronize()
    workers = optimizer.transport.size
    has_kernels = is_on_gpu and all(
        each.has_kernels(worker.device) for each in (quantized, low_rank)
    )
    return {name: each / steps for name, each in seconds.items()} | {
        "workers": f"{workers} x {worker.size // workers}",
        "kernels": has_kernels,
    }


def measure_all(worker: Worker) -> dict[str, Any]:
    """Measure one model after the other."""
    found = {}
    for name, model in MODELS.items():
        with patch.object(Reading, "obstacle", None):
            found[name] = measure(worker, model)
        gc.collect()  # hooks hold the trainings in cycles
    return found


def table(results: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a Markdown table of what `measure_all` found; steps are multiples of `ALONE`."""
    headings = ["launcher", "model", "workers x ranks", "kernels", ALONE, *DTYPES, *METHODS]
    rows = []
    for launcher, found in results.items():
        cells = [[name, *_cells(found[name])] for name in MODELS if name in found]
        for each in cells or [[found.get("left out", "failed")]]:
            rows += [[launcher, *each] + [""] * (len(headings) - len(each) - 1)]
    return markdown(headings, rows)


def _cells(found: Mapping[str, Any]) -> list[str]:
    alone = found[ALONE]
    ratios = (f"{found[each] / alone:.2f}" if each in found else "" for each in (*DTYPES, *METHODS))
    kernels = "fused" if found["kernels"] else "plain"
    return [found["workers"], kernels, f"{1000 * alone:.1f} ms", *ratios]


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
    parser = command_line("gpu.launcher_steps", __doc__)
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
