"""Each rank is a machine with its own folder. Two save, and any number resume from one's disk."""

import os
import shutil
import sys
import warnings
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from consensus_opt import ConsensusOptimizer, checkpoint
from consensus_opt.checkpoint.drafts import Draft
from consensus_opt.integrations import fsdp
from consensus_opt.methods.description.reading import read_method
from consensus_opt.transports.tensors import local
from tests.support.launchers import report
from tests.support.problems import loss_of, mlp

METHODS = ("quantized_gradients", "controlled_streaming")
SAVED_STEP = 3
STAGES = ("make_ready", "make_current", "copy_to_target", "remove")
"""The stages of a save over an earlier one. A kill may come when only one disk has passed one."""


class Job(NamedTuple):
    """A training under any engine."""

    model: nn.Module
    optimizer: Any
    step: Callable[[int], None]
    save: Callable[[Path], object]
    load: Callable[[Path], object]

    def weights(self) -> list[float]:
        return torch.cat([local(p).detach().flatten() for p in self.model.parameters()]).tolist()


def partly_frozen() -> nn.Module:
    model = mlp()
    next(model.parameters()).requires_grad_(False)
    return model


def of_library(library: Any, model: nn.Module, optimizer: Any) -> Job:
    def step(number: int) -> None:
        optimizer.zero_grad()
        loss_of(model, dist.get_rank(), number).backward()
        optimizer.step()

    files = {"model": model, "optimizer": optimizer}
    save, load = partial(library.save, **files), partial(library.load, **files)
    return Job(model, optimizer, step, save, load)


def under_ddp(method: str) -> Job:
    model = nn.parallel.DistributedDataParallel(partly_frozen())
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    optimizer = ConsensusOptimizer(inner, read_method(method, "method"), model=model)
    return of_library(checkpoint, model, optimizer)


def under_fsdp(method: str) -> Job:
    shape = dist.get_world_size(), 1
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replica", "shard"))
    model = fully_shard(partly_frozen(), mesh=mesh["shard"])
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    return of_library(
        fsdp, model, fsdp.consensus(model, inner, read_method(method, "method"), mesh)
    )


def under_deepspeed(method: str, replica_size: int = 1) -> Job:
    from consensus_opt.integrations import deepspeed

    model = mlp()
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "zero_optimization": {"stage": 2},
        "checkpoint": {"use_node_local_storage": True},
        "consensus": {"method": method, "replica_size": replica_size},
    }
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    engine, *_ = deepspeed.initialize(model=model, optimizer=inner, config=config)

    def step(number: int) -> None:
        engine.backward(loss_of(engine, dist.get_rank(), number))
        engine.step()

    optimizer = deepspeed.consensus_of(engine)
    return Job(model, optimizer, step, engine.save_checkpoint, engine.load_checkpoint)


ENGINES = {"checkpoint": under_ddp, "fsdp": under_fsdp, "deepspeed": under_deepspeed}


def save(job: Job, disk: Path) -> list[float]:
    for step in range(SAVED_STEP):
        job.step(step)
    job.save(disk)
    return job.weights()


def resume(job: Job, survivor: Path) -> dict[str, Any]:
    disk = survivor.with_name(f"{survivor.name} on {os.getpid()}")
    shutil.copytree(survivor, disk, dirs_exist_ok=True)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        job.load(disk)
    lines = [str(each.message) for each in caught if "begins anew" in str(each.message)]
    found = {"lines": lines, "clock": job.optimizer.clock, "loaded": job.weights()}
    for step in range(SAVED_STEP, SAVED_STEP + 3):
        job.step(step)
    return found | {"end": job.weights()}


def refusal(job: Job, disk: Path) -> str:
    try:
        job.load(disk)
    except (OSError, RuntimeError) as error:
        return str(error)
    return "none"


def fill(job: Job, value: float) -> None:
    for parameter in job.model.parameters():
        nn.init.constant_(parameter, value)


def copy_around_stages(job: Job, disk: Path) -> None:
    """Save weights of 2 over weights of 1, and copy the disk before and after each stage."""

    def copying(stage: str, original: Any) -> Any:
        def run(draft: Draft, *arguments: Any) -> None:
            is_of_folder = draft.path.is_dir()
            if is_of_folder:
                shutil.copytree(disk, f"{disk} before {stage}")
            original(draft, *arguments)
            if is_of_folder:
                shutil.copytree(disk, f"{disk} after {stage}")

        return run

    fill(job, 1)
    job.save(disk / "run")
    fill(job, 2)
    with ExitStack() as stack:
        for stage in STAGES:
            stack.enter_context(patch.object(Draft, stage, copying(stage, getattr(Draft, stage))))
        job.save(disk / "run")


def load_after_kills(job: Job, disk: Path) -> dict[str, set[float]]:
    """Return by stage the weights that this rank loads, whichever disk was ahead.

    The restarted job may first save a single file or another checkpoint beside the killed one.
    """
    copy_around_stages(job, disk)
    found: dict[str, set[float]] = {stage: set() for stage in STAGES}
    for stage, ahead in product(STAGES, range(2)):
        restarted = disk.with_name(f"{disk.name} restarted {stage} {ahead}")
        moment = "after" if dist.get_rank() == ahead else "before"
        shutil.copytree(f"{disk} {moment} {stage}", restarted)
        for place in restarted, restarted / "run":
            checkpoint.write(place / "notes.pt", 0)
        if ahead:
            job.save(restarted / "other run")
        fill(job, 0)
        job.load(restarted / "run")
        found[stage].update(job.weights())
    return found


def main(folder: Path, engine: str) -> None:
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", LOCAL_SIZE="1")
    dist.init_process_group("gloo")
    rank, is_first_job = dist.get_rank(), dist.get_world_size() == 2
    make = ENGINES[engine]
    found: dict[Any, Any] = {}
    for method in METHODS:
        disks = [folder / f"{method} {worker}" for worker in range(2)]
        if is_first_job:
            found[method] = save(make(method), disks[rank])
            dist.barrier()
        for survivor, disk in enumerate(disks):
            found[method, survivor] = resume(make(method), disk)
    if is_first_job:
        found["empty disk"] = refusal(make(method), folder / "empty" if rank else disks[0])
        save(make(method), folder / f"again {rank}")
        found["two saves"] = refusal(make(method), folder / "again 1" if rank else disks[0])
        found["kills"] = load_after_kills(make(method), folder / f"killed {rank}")
    if is_first_job and engine == "deepspeed":
        found["resharded"] = resume(under_deepspeed(method, replica_size=2), disks[1])
    report(rank, found)
    dist.barrier()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
