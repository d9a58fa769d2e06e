"""One rank of `benchmarks.nodes.launchers`: each way to average takes one step in each turn."""

import gc
import json
import logging
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks import network
from benchmarks.common import models
from benchmarks.common.measuring import Action, medians
from benchmarks.common.tasks import CONTEXT, LANGUAGE_MODEL
from benchmarks.nodes.pace import Pace
from benchmarks.nodes.steps import NO_ROUNDS, Step, engine_config, step_of, step_of_engine, wrap
from consensus_opt import low_rank_gradients, quantized_gradients
from consensus_opt.gradient_sync.low_rank.control import Reading
from consensus_opt.integrations.environment import place
from consensus_opt.transports import Transport


class Model(NamedTuple):
    """A GPT, and the seconds that its forward and backward passes take."""

    width: int
    depth: int
    seconds: float

    def paced(self) -> nn.Module:
        torch.manual_seed(0)
        model = models.GPT(CONTEXT, self.width, self.depth)
        Pace(model, self.seconds)
        return model


MODELS = {"1 M parameters": Model(176, 3, 0.1), "12 M": Model(448, 5, 0.6)}
METHODS = {
    "quantized_gradients()": quantized_gradients(),
    "low_rank_gradients(share=1/4)": low_rank_gradients(share=1 / 4),
}
"""Each rank repeats one sample. Control could not choose ranks from that, so `share` does."""
ALONE, ALL_REDUCE = "no network", "all-reduce"
TASK = replace(LANGUAGE_MODEL, lr=1e-6, batch=4)
LINK = 4
FAST = 10e9 / 8
WARM_UP = 6
"""These steps run on a fast link. Low-rank gradients send 4 bits in the first four."""
DDP_BUCKETS = 12
"""With DDP's default of 25 MB, a ViT-B has 13 buckets, and these models would have two or three."""


def size_in_bytes(model: nn.Module) -> int:
    """Return what each of two nodes sends in an all-reduce of the gradients."""
    return sum(parameter.nbytes for parameter in model.parameters())


def options_of(launcher: str, stage: int, model: nn.Module) -> dict[str, object]:
    """Return what DeepSpeed or DDP is given, with the method and without it."""
    if launcher == "deepspeed":
        return {"zero_optimization": {"stage": stage}}
    megabytes = size_in_bytes(model) / 2**20 / DDP_BUCKETS
    return {"bucket_cap_mb": megabytes, "gradient_as_bucket_view": True}


def baseline(launcher: str, stage: int, model: nn.Module) -> Step:
    """Return a step with the launcher's own all-reduce: in fp16, or under MPI in fp32."""
    optimizer, options = TASK.optimizer(model.parameters()), options_of(launcher, stage, model)
    if launcher == "deepspeed":
        import deepspeed

        config = engine_config(TASK) | options
        config["communication_data_type"] = "fp16"
        return step_of_engine(deepspeed.initialize(None, model, optimizer, config=config)[0])
    if launcher == "horovodrun":
        import horovod.torch as hvd

        named = model.named_parameters(prefix=str(size_in_bytes(model)))  # its names are global
        optimizer = hvd.DistributedOptimizer(optimizer, named, hvd.Compression.fp16)
    elif launcher == "mpirun":
        optimizer.register_step_pre_hook(lambda *_: _all_reduce(model))
    else:
        model = nn.parallel.DistributedDataParallel(model, **options)
        model.register_comm_hook(None, fp16_compress_hook)
    return step_of(model, optimizer)


def _all_reduce(model: nn.Module) -> None:
    """One call after the backward pass, as in the baseline of examples/imagenet_jobs.py."""
    from mpi4py import MPI

    gradients = [parameter.grad for parameter in model.parameters()]
    flat: Tensor = parameters_to_vector(gradients)
    MPI.COMM_WORLD.Allreduce(MPI.IN_PLACE, flat.numpy())
    vector_to_parameters(flat.div_(MPI.COMM_WORLD.size), gradients)


def without_network(launcher: str, stage: int, model: nn.Module) -> Step:
    """Return a step inside one node. ZeRO takes time of its own, so DeepSpeed keeps its engine."""
    if launcher == "deepspeed":
        return wrap(launcher, TASK, model, NO_ROUNDS, **options_of(launcher, stage, model)).step
    return step_of(model, TASK.optimizer(model.parameters()))


def contenders(launcher: str, stage: int, size: Model) -> tuple[Transport, dict[str, Action]]:
    """Return a transport between the ranks, and each kind of step."""
    steps = {}
    for name, method in METHODS.items():
        model = size.paced()
        options = options_of(launcher, stage, model)
        optimizer, steps[name] = wrap(launcher, TASK, model, method, **options)
    steps[ALONE] = without_network(launcher, stage, size.paced())
    steps[ALL_REDUCE] = baseline(launcher, stage, size.paced())
    sample = TASK.draw(1, torch.Generator().manual_seed(place().rank))
    return optimizer.transport, {name: partial(step, *sample) for name, step in steps.items()}


def measure(
    launcher: str, stage: int, size: Model, turns: int, nodes: list[str]
) -> dict[str, float]:
    """Return the median seconds of each kind of step behind the link."""
    if place().rank == 0:
        network.set_bandwidth(nodes, FAST)
    transport, steps = contenders(launcher, stage, size)
    medians(transport, {name: steps[name] for name in METHODS}, WARM_UP)
    medians(transport, steps, 1)
    if place().rank == 0:
        bandwidth = network.bandwidth_for(size_in_bytes(size.paced()), LINK * size.seconds)
        network.set_bandwidth(nodes, bandwidth)
    return {name: round(seconds, 4) for name, seconds in medians(transport, steps, turns).items()}


def main() -> None:
    launcher, stage, turns, names, file, *nodes = sys.argv[1:]
    logging.getLogger("consensus_opt").setLevel("ERROR")
    torch.set_num_threads(1)
    runs = []
    for name in names.split(","):
        with patch.object(Reading, "obstacle", None):
            seconds = measure(launcher, int(stage), MODELS[name], int(turns), nodes)
        runs.append({"model": name} | seconds)
        gc.collect()  # hooks hold the trainings in cycles
    if place().rank == 0:
        Path(file).write_text(json.dumps(runs))


if __name__ == "__main__":
    main()
