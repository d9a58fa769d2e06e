"""One rank of `benchmarks.nodes.gradients`: each way to average takes one step in each turn."""

import json
import logging
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks import network
from benchmarks.common import models
from benchmarks.common.contenders import size_in_bytes
from benchmarks.common.measuring import Action, medians
from benchmarks.common.tasks import CONTEXT, LANGUAGE_MODEL
from benchmarks.nodes.pace import SECONDS, Pace
from benchmarks.nodes.steps import NO_ROUNDS, Step, engine_config, step_of, step_of_engine, wrap
from consensus_opt import quantized_gradients
from consensus_opt.integrations.environment import place
from consensus_opt.transports import Transport

TASK = replace(
    LANGUAGE_MODEL, model=partial(models.GPT, CONTEXT, width=208), steps=384, lr=1e-6, batch=4
)
WARM_UP = 3
DDP_BUCKETS = 12
"""With DDP's default of 25 MB, a ViT-B has 13 buckets, and this model two."""


def options_of(launcher: str, stage: int, model: nn.Module) -> dict[str, object]:
    """Return what DeepSpeed or DDP is given, with the method and without it."""
    if launcher == "deepspeed":
        return {"zero_optimization": {"stage": stage}}
    megabytes = size_in_bytes(model) / 2**20 / DDP_BUCKETS
    return {"bucket_cap_mb": megabytes, "gradient_as_bucket_view": True}


def baseline(launcher: str, stage: int, model: nn.Module, fp16: bool) -> Step:
    """Return a step with the launcher's own all-reduce."""
    optimizer, options = TASK.optimizer(model.parameters()), options_of(launcher, stage, model)
    if launcher == "deepspeed":
        import deepspeed

        config = engine_config(TASK) | options
        config["communication_data_type"] = "fp16" if fp16 else "fp32"
        return step_of_engine(deepspeed.initialize(None, model, optimizer, config=config)[0])
    if launcher == "horovodrun":
        import horovod.torch as hvd

        named = model.named_parameters(prefix=f"fp16={fp16}")  # Horovod's names are global
        compression = hvd.Compression.fp16 if fp16 else hvd.Compression.none
        optimizer = hvd.DistributedOptimizer(optimizer, named, compression)
    elif launcher == "mpirun":
        optimizer.register_step_pre_hook(lambda *_: _all_reduce(model))
    else:
        model = nn.parallel.DistributedDataParallel(model, **options)
        if fp16:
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


def paced_model() -> nn.Module:
    torch.manual_seed(0)
    Pace(model := TASK.model(), SECONDS)
    return model


def contenders(launcher: str, stage: int) -> tuple[Transport, dict[str, Action]]:
    """Return a transport between the ranks, and each kind of step."""
    model = paced_model()
    options = options_of(launcher, stage, model)
    optimizer, quantized = wrap(launcher, TASK, model, quantized_gradients(), **options)
    steps = {
        "alone": without_network(launcher, stage, paced_model()),
        "quantized": quantized,
        "baseline": baseline(launcher, stage, paced_model(), fp16=False),
    }
    if launcher != "mpirun":  # MPI has no sum in fp16
        steps["fp16"] = baseline(launcher, stage, paced_model(), fp16=True)
    sample = TASK.draw(1, torch.Generator().manual_seed(place().rank))
    return optimizer.transport, {name: partial(step, *sample) for name, step in steps.items()}


def bandwidth(link: int) -> float:
    return network.bandwidth_for(size_in_bytes(TASK.model()), link * SECONDS)


def main() -> None:
    launcher, stage, turns, links, file, *nodes = sys.argv[1:]
    logging.getLogger("consensus_opt").setLevel("ERROR")
    transport, steps = contenders(launcher, int(stage))
    medians(transport, steps, WARM_UP)
    runs = []
    for link in map(int, links.split(",")):
        if place().rank == 0:
            network.set_bandwidth(nodes, bandwidth(link))
        found = medians(transport, steps, int(turns))
        runs.append({"link": link} | {name: round(each, 4) for name, each in found.items()})
    if place().rank == 0:
        Path(file).write_text(json.dumps(runs))


if __name__ == "__main__":
    main()
