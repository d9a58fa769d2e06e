"""What ``transport=None`` means: the backend that runs in this process."""

import os
from importlib import import_module
from typing import NamedTuple, NoReturn, cast

import torch.distributed as dist
from torch import nn

from consensus_opt.backends import ddp, lifelines
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.launcher import (
    UNSET,
    LaunchInfo,
    disagreement,
    local_rank,
    place,
    running_backends,
    warn_of_idle_tasks,
)
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.replicas import group_into_workers
from consensus_opt.transports import SoloTransport, Transport

_OVER_TORCH = "call consensus_opt.integrations.environment.init_process_group('gloo') (or 'nccl')"
_TRANSPORTS = {
    "torch.distributed": ("torch_distributed", "TorchTransport"),
    "Horovod": ("horovod", "HorovodTransport"),
    "MPI": ("mpi.transport", "MPITransport"),
}


class Candidate(NamedTuple):
    """A backend that is initialised in this process, with the rank and size that it reports."""

    backend: str
    module: str
    transport: str
    rank: int
    size: int

    def connect(self, timeout: float | None) -> Transport:
        """Return a transport over all ranks of the backend."""
        adapter = import_module(f"consensus_opt.backends.{self.module}")
        transport: Transport = getattr(adapter, self.transport)(timeout=timeout)
        return transport


def find_transport(
    timeout: float | None, model: nn.Module | None = None, replica_size: ReplicaSize = None
) -> Transport:
    """Return a transport over the backend that runs in this process.

    It prefers torch.distributed to Horovod, and Horovod to MPI.

    Args:
        timeout: Seconds to wait for a peer; the job's own timeout if None.
        model: The module; any DistributedDataParallel in it then averages gradients only
            inside a worker.
        replica_size: Number of ranks that are one worker, or "node"; 1 if not given.

    Raises:
        RuntimeError: If backends or launchers disagree, or several processes are not connected.
        ImportError: If mpirun started this process, and mpi4py is missing.

    Note:
        The first of these that holds decides:

        1. torch.distributed is initialised: its default group.
        2. Horovod is initialised: all its ranks, over a gloo group of our own if one connects.
        3. MPI runs, and has several ranks: ``MPI.COMM_WORLD``.
        4. A launcher of MPI programs (mpirun, mpiexec, srun) started several processes: MPI is
           started.
        5. Another launcher started several processes: an error, because they are not connected.
        6. A single worker.

        If several of the first three hold, they must agree on rank and size. A backend that reports
        a size of 1 is an error if a launcher started several processes. Of nested launchers the
        innermost counts; it is an error if neither their variables nor a backend tell which one
        that is.
    """
    backends = running_backends()
    running = [Candidate(name, *_TRANSPORTS[name], *ranks) for name, ranks in backends.items()]
    for other in running[1:]:
        one = running[0]
        if (other.rank, other.size) != (one.rank, one.size):
            raise RuntimeError(
                f"{one.backend} says that this is rank {one.rank} of {one.size}, and "
                f"{other.backend} that it is rank {other.rank} of {other.size}; choose the "
                f"backend: pass transport={one.transport}() or transport={other.transport}()"
            )
    if all(each.size == 1 for each in running) and (doubt := disagreement()):
        raise RuntimeError(doubt)
    launch = place()
    several = any(each is not None and each.size > 1 for each in (*running, launch))
    if not several:
        warn_of_idle_tasks()
    elif "torch.distributed" not in backends and "Horovod" in backends and running[0].size > 1:
        from consensus_opt.backends import horovod_gloo

        return horovod_gloo.connect(None, timeout, replica_size)
    elif "torch.distributed" not in backends:
        world = _over_all_ranks(running, launch, timeout)
        lifelines.watch(cast(BackendTransport, world), is_mpi=True)
        return group_into_workers(world, replica_size, local_rank())
    elif running[0].size > 1:
        timeout = ddp.job_timeout(model) if timeout is None else timeout
        if (found := ddp.between_workers(model, replica_size, timeout)) is not None:
            return found
    return _over_all_ranks(running, launch, timeout)


def timeout_of_job(model: nn.Module | None) -> float | None:
    """Return the longest timeout of torch.distributed and of the model's DDPs, if that runs."""
    return ddp.job_timeout(model) if dist.is_initialized() else None


def refuse_to_train_alone() -> None:
    """Raise if torch.distributed has one rank because ``WORLD_SIZE=1`` may be inherited.

    It is for adapters that make their own transports.
    """
    if dist.get_world_size() > 1 or "WORLD_SIZE" not in os.environ:
        return
    if doubt := disagreement():
        raise RuntimeError(doubt)
    if (launch := place()) is not None and launch.size > 1 and launch.variable != "WORLD_SIZE":
        raise RuntimeError(
            f"{launch.launcher} started {launch.size} processes ({launch.variable}), and "
            "torch.distributed sees only this one, because it has read an inherited WORLD_SIZE; "
            f"write '{UNSET}' before the launcher, or {_OVER_TORCH} first. If each process is "
            f"meant to train alone, write 'unset {launch.variable}' in each"
        )
    warn_of_idle_tasks()


def _over_all_ranks(
    running: list[Candidate], launch: LaunchInfo | None, timeout: float | None
) -> Transport:
    if launch is None or launch.size == 1:
        return running[0].connect(timeout) if running else SoloTransport()
    if not running:
        return _over_mpi(launch, timeout) if launch.mpi else _not_connected(launch)
    found = running[0]
    if found.module == "torch_distributed":
        refuse_to_train_alone()
    if found.size == 1 and launch.variable != "HOROVOD_SIZE":  # elastic jobs shrink to one
        raise RuntimeError(
            f"{launch.launcher} started {launch.size} processes ({launch.variable}), and "
            f"{found.backend} sees only this one, so that each would train by itself; start with "
            f"the launcher that {found.backend} belongs to (torchrun, horovodrun, mpirun), or pass "
            f"transport={found.transport}() if each is meant to train alone"
        )
    return found.connect(timeout)


def _over_mpi(launch: LaunchInfo, timeout: float | None) -> Transport:
    try:
        from consensus_opt.backends.mpi.runtime import MPI
        from consensus_opt.backends.mpi.transport import MPITransport
    except ImportError as error:
        raise ImportError(
            f"{launch.launcher} started {launch.size} processes ({launch.variable}), and no "
            f"backend connects them in this one: {error}; or {_OVER_TORCH} before the optimizer"
        ) from error
    transport = MPITransport(timeout=timeout)
    if transport.size == 1:
        library = MPI.Get_library_version().split(",")[0].splitlines()[0]
        raise RuntimeError(
            f"{launch.launcher} started {launch.size} processes ({launch.variable}), and mpi4py "
            f"sees only this one, because its MPI ({library}) is another; start with that MPI's "
            "mpirun, or build mpi4py for the launcher's: pip install --no-binary mpi4py mpi4py"
        )
    return transport


def _not_connected(launch: LaunchInfo) -> NoReturn:
    calls = {
        "WORLD_SIZE": "call torch.distributed.init_process_group('gloo') (or 'nccl')",
        "HOROVOD_SIZE": "call horovod.torch.init()",
    }
    call = calls.get(launch.variable, _OVER_TORCH)
    raise RuntimeError(
        f"{launch.launcher} started {launch.size} processes ({launch.variable}), and no "
        f"backend connects them in this one; {call} before ConsensusOptimizer, or pass "
        "transport=...; to train alone, as in an interactive shell, start with "
        f"{launch.variable}=1 python train.py"
    )
