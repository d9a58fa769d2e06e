"""What a node of an elastic job must be, and must have in common with the others."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from consensus_opt.backends import ddp
from consensus_opt.backends.launcher import place
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.elastic.job import Job
from consensus_opt.elastic.store import STORE
from consensus_opt.rounds.alignment import layouts
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.handshake import describe
from consensus_opt.transports.transport import SoloTransport, Transport


def refuse(what: str, instead: str) -> NoReturn:
    """Raise ``ValueError`` for what an elastic job cannot do."""
    raise ValueError(
        f"{STORE} is set, and an elastic job cannot run with {what}; {instead}, or unset {STORE}"
    )


def check(context: Context) -> None:
    """Refuse parameters and methods that depend on who else is there."""
    parameters, optimizer = context.engine.parameters(), context.engine.optimizer
    is_sharded = any(hasattr(p, "placements") or hasattr(p, "_fsdp_flattened") for p in parameters)
    if is_sharded or hasattr(optimizer, "consolidate_state_dict"):
        refuse("a sharded model or optimizer (FSDP, ZeRO)", "give each rank a whole one")
    if len(context.inventory.shared()) < len(parameters):
        refuse("parameters that one rank alone has, such as experts", "give them to all ranks")
    method = context.method
    if method.pushes and method.weighs_by and method.compress and (method.overlap or method.delay):
        refuse("a push from a weighted mean in the background", "leave compress out")
    try:
        for size in range(1, 9):
            method.validate(size)
    except ValueError as error:
        what = f"a method that fits only some numbers of workers ({error})"
        refuse(what, "take a graph for any number, such as 'ring' or 'exponential'")


def connect_ranks(context: Context, replica_size: int | None, timeout: float) -> Transport:
    """Return a transport over the ranks of this node, which are one worker; collective."""
    here = place()
    size = dist.get_world_size() if dist.is_initialized() else here.size if here else 1
    if replica_size not in (None, size):
        refuse(f"replica_size={replica_size} on a node of {size} ranks", "leave it out")
    if size == 1:
        return SoloTransport()
    if not any(map(ddp.averages_over_all, context.inventory.models)):
        refuse(
            f"{size} ranks on a node that do not average their gradients",
            "write ConsensusOptimizer(..., model=DistributedDataParallel(model))",
        )
    return TorchTransport(timeout=3 * timeout)  # a rank may wait for another node first


def device_of_messages(context: Context, job: Job) -> torch.device:
    """Return the parameters' device, unless NCCL could deadlock there.

    It does if a round's thread and DDP start operations in different orders on different ranks.
    """
    if job.local.size > 1 and (context.method.overlap or context.method.delay):
        return torch.device("cpu")
    return context.engine.parameters()[0].device


def description(context: Context, job: Job, stop: int, stateful: Sequence[Any]) -> dict[str, str]:
    """Return all that a newcomer is turned away for."""
    inventory, optimizer = context.inventory, context.engine.optimizer
    defaults = getattr(optimizer, "defaults", {})
    same = {
        "job": job.address.job or Path(sys.argv[0]).name,
        "ranks": job.local.size,
        "devices": sorted({p.device.type for p in context.engine.parameters()}),
        **{f"method's {part}": value for part, value in vars(context.method).items()},
        **layouts(context, "parameter", inventory.shared() | inventory.untrained()),
        "optimizer": type(optimizer).__name__,
        **{name: value for name, value in defaults.items() if type(value) in (float, tuple)},
        "sizes of parameter groups": [len(group["params"]) for group in optimizer.param_groups],
        "total_steps": context.total_steps,
        "arguments of steps()": [stop, *(type(each).__name__ for each in stateful)],
        "by_time": context.timer.given is not None,
    }
    return dict(json.loads(describe(same)))
