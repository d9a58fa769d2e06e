"""What an elastic job requires of each node."""

from typing import NoReturn

import torch
import torch.distributed as dist

from consensus_opt.backends import ddp
from consensus_opt.backends.launcher import STORE, place
from consensus_opt.backends.process_groups import job_timeout
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.elastic.job import Job
from consensus_opt.errors import TIMEOUT
from consensus_opt.rounds.context import RoundContext
from consensus_opt.transports.transport import SoloTransport, Transport


def refuse(what: str, instead: str) -> NoReturn:
    """Raise ``ValueError`` for what an elastic job cannot do."""
    raise ValueError(
        f"{STORE} is set, and an elastic job cannot run with {what}; {instead}, or unset {STORE}"
    )


def check(context: RoundContext) -> None:
    """Refuse parameters and methods that need a fixed set of workers."""
    parameters, optimizer = context.engine.parameters(), context.engine.optimizer
    is_sharded = any(hasattr(p, "placements") or hasattr(p, "_fsdp_flattened") for p in parameters)
    if is_sharded or hasattr(optimizer, "consolidate_state_dict"):
        refuse("a sharded model or optimizer (FSDP, ZeRO)", "replicate it on each rank")
    if len(context.inventory.shared()) < len(parameters):
        refuse("parameters that only one rank has, such as experts", "replicate them on all ranks")
    method = context.method
    if method.pushes and method.weighs_by and method.compress and (method.overlap or method.delay):
        refuse("a push from a weighted mean in the background", "leave compress out")
    try:
        for size in range(1, 9):
            method.validate(size)
    except ValueError as error:
        what = f"a method that fits only some numbers of workers ({error})"
        refuse(what, "use a topology for any number, such as 'ring' or 'exponential'")


def default_timeout() -> float:
    """Return the timeout that the script gave to ``init_process_group``, or else ours."""
    seconds = job_timeout() if dist.is_initialized() else TIMEOUT
    return TIMEOUT if seconds == dist.constants.default_pg_timeout.total_seconds() else seconds


def connect_ranks(context: RoundContext, replica_size: ReplicaSize, timeout: float) -> Transport:
    """Return a transport over the ranks of this node, which are one worker; collective."""
    here = place()
    size = dist.get_world_size() if dist.is_initialized() else here.size if here else 1
    if replica_size not in (None, "node", size):
        refuse(f"replica_size={replica_size} on a node of {size} ranks", "leave it out")
    if size == 1:
        return SoloTransport()
    if not any(map(ddp.averages_over_all, context.inventory.models)):
        refuse(
            f"{size} ranks on a node that do not average their gradients",
            "write ConsensusOptimizer(..., model=DistributedDataParallel(model))",
        )
    return TorchTransport(timeout=3 * timeout)  # a rank may wait for another node first


def device_of_messages(context: RoundContext, job: Job) -> torch.device:
    """Return the parameters' device, unless NCCL could deadlock there.

    It does if a round's thread and DDP start operations in different orders on different ranks.
    """
    if job.local.size > 1 and (context.method.overlap or context.method.delay):
        return torch.device("cpu")
    return context.engine.parameters()[0].device


def device_of_state(context: RoundContext) -> torch.device:
    """Return where a newcomer assembles tensors: on the parameters' device, if they have one."""
    devices = {p.device for p in context.engine.parameters()}
    return devices.pop() if len(devices) == 1 else torch.device("cpu")
