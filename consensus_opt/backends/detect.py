"""What ``transport=None`` means: the backend that runs in this process."""

import os

import torch.distributed as dist
from torch import nn

from consensus_opt.backends import ddp, lifelines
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
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.transports import SoloTransport, Transport
lazy from consensus_opt.backends.horovod.gloo import connect as beside_horovod
lazy from consensus_opt.backends.horovod.transport import HorovodTransport
lazy from consensus_opt.backends.mpi import runtime
lazy from consensus_opt.backends.mpi.transport import MPITransport

_OVER_TORCH = "call consensus_opt.integrations.environment.init_process_group('gloo') (or 'nccl')"
_TRANSPORTS = {
    "torch.distributed": "TorchTransport",
    "Horovod": "HorovodTransport",
    "MPI": "MPITransport",
}


def find_transport(timeout: float | None, replica_size: ReplicaSize = None) -> Transport:
    """Return a transport over the backend that runs in this process.

    Args:
        timeout: Seconds to wait for a peer; the job's own timeout if None.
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
    backend, (rank, size) = next(iter(backends.items()), ("", (0, 1)))
    for other, (its_rank, its_size) in backends.items():
        if (its_rank, its_size) != (rank, size):
            raise RuntimeError(
                f"{backend} says that this is rank {rank} of {size}, and {other} that it is rank "
                f"{its_rank} of {its_size}; choose the backend: pass "
                f"transport={_TRANSPORTS[backend]}() or transport={_TRANSPORTS[other]}()"
            )
    if size == 1 and (doubt := disagreement()):
        raise RuntimeError(doubt)
    launch = place()
    if size == 1 and (launch is None or launch.size == 1):
        warn_of_idle_tasks()
    elif size == 1 and launch is not None:
        _check_unconnected(backend, launch)
        backend = backend or "MPI"
    if backend == "torch.distributed":
        workers = ddp.between_workers(replica_size, timeout) if size > 1 else None
        return workers or TorchTransport(timeout=timeout)
    if backend == "Horovod" and size > 1:
        return beside_horovod(None, timeout, replica_size)
    if backend == "Horovod":
        return HorovodTransport(timeout=timeout)
    if backend == "MPI":
        world = MPITransport(timeout=timeout)
        lifelines.watch(world, is_mpi=True)
        return group_into_workers(world, replica_size, local_rank())
    return SoloTransport()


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


def _check_unconnected(backend: str, launch: LaunchInfo) -> None:
    """Raise unless MPI connects the launcher's processes, or an elastic job has shrunk to one."""
    started = f"{launch.launcher} started {launch.size} processes ({launch.variable})"
    if backend == "torch.distributed":
        refuse_to_train_alone()
    if not backend and launch.mpi:
        _start_mpi(started)
    elif not backend:
        calls = {
            "WORLD_SIZE": "call torch.distributed.init_process_group('gloo') (or 'nccl')",
            "HOROVOD_SIZE": "call horovod.torch.init()",
        }
        raise RuntimeError(
            f"{started}, and no backend connects them in this one; "
            f"{calls.get(launch.variable, _OVER_TORCH)} before ConsensusOptimizer, or pass "
            "transport=...; to train alone, as in an interactive shell, start with "
            f"{launch.variable}=1 python train.py"
        )
    elif launch.variable != "HOROVOD_SIZE":
        raise RuntimeError(
            f"{started}, and {backend} sees only this one, so that each would train by itself; "
            f"start with the launcher that {backend} belongs to (torchrun, horovodrun, mpirun), or "
            f"pass transport={_TRANSPORTS[backend]}() if each is meant to train alone"
        )


def _start_mpi(started: str) -> None:
    try:
        runtime.check_running()  # this imports mpi4py, which starts MPI
    except ImportError as error:
        raise ImportError(
            f"{started}, and no backend connects them in this one: {error}; or {_OVER_TORCH} "
            "before the optimizer"
        ) from error
    if runtime.MPI.COMM_WORLD.size == 1:
        library = runtime.MPI.Get_library_version().split(",")[0].splitlines()[0]
        raise RuntimeError(
            f"{started}, and mpi4py sees only this one, because its MPI ({library}) is another; "
            "start with that MPI's mpirun, or build mpi4py for the launcher's: pip install "
            "--no-binary mpi4py mpi4py"
        )
