"""Reads rank and world size from the environment variables of the launcher.

Every launcher uses different variables. Nothing here imports a backend.
"""

from __future__ import annotations

import os
import re
import warnings
from dataclasses import dataclass


@dataclass(frozen=True)
class LaunchInfo:
    """The rank of this process and the world size, according to a launcher.

    Attributes:
        launcher: The launcher's name, for messages.
        variable: The environment variable that gave the size.
        mpi: Whether the launcher starts MPI programs.
    """

    launcher: str
    variable: str
    mpi: bool
    rank: int
    size: int


Place = LaunchInfo  # its name in earlier releases

LAUNCHERS = (
    ("torchrun or the deepspeed launcher", False, "RANK", "WORLD_SIZE"),
    ("mpirun of Open MPI", True, "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("mpirun of MVAPICH", True, "MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE"),
    ("mpiexec of MPICH or Intel MPI", True, "PMI_RANK", "PMI_SIZE"),
    ("horovodrun", False, "HOROVOD_RANK", "HOROVOD_SIZE"),
    ("srun with PMIx", True, "PMIX_RANK", "SLURM_STEP_NUM_TASKS"),
    ("srun on a Cray", True, "PALS_RANKID", "SLURM_STEP_NUM_TASKS"),
    ("srun", False, "SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
)
"""Innermost first: mpirun or srun may start one torchrun per node, which starts the ranks."""
_LOCAL_RANKS = (
    "LOCAL_RANK",
    "OMPI_COMM_WORLD_LOCAL_RANK",
    "MV2_COMM_WORLD_LOCAL_RANK",
    "MPI_LOCALRANKID",
    "HOROVOD_LOCAL_RANK",
    "PALS_LOCAL_RANKID",
    "SLURM_LOCALID",
)
"""In the same order."""
_LOCAL_SIZES = (
    "LOCAL_WORLD_SIZE",
    "LOCAL_SIZE",
    "OMPI_COMM_WORLD_LOCAL_SIZE",
    "MV2_COMM_WORLD_LOCAL_SIZE",
    "MPI_LOCALNRANKS",
    "HOROVOD_LOCAL_SIZE",
    "PALS_LOCAL_SIZE",
    "SLURM_STEP_TASKS_PER_NODE",
)
"""In the same order. Slurm writes 8 tasks on each of 2 nodes as ``8(x2)``."""


def place() -> LaunchInfo | None:
    """Return rank and size according to the innermost launcher; None without a launcher."""
    for launcher, mpi, rank, size in LAUNCHERS:
        if rank in os.environ and size in os.environ:
            if size in ("SLURM_STEP_NUM_TASKS", "PMI_SIZE") and _typed_into_slurm_shell():
                return LaunchInfo("an interactive shell of srun", size, False, 0, 1)
            return LaunchInfo(launcher, size, mpi, int(os.environ[rank]), int(os.environ[size]))
    return None


def local_rank() -> int:
    """Return this process's rank within its node, under any launcher; 0 without one.

    It chooses the GPU: ``torch.cuda.set_device(local_rank())``.
    """
    return next((int(os.environ[name]) for name in _LOCAL_RANKS if name in os.environ), 0)


def local_size() -> int | None:
    """Return the number of ranks on this node; None if the launcher does not report it."""
    text = next((os.environ[name] for name in _LOCAL_SIZES if name in os.environ), "")
    found = re.fullmatch(r"(\d+)(\(x\d+\))?", text)
    return int(found[1]) if found else None


def _typed_into_slurm_shell() -> bool:
    """Tell whether this is a command in ``srun --pty bash``, whose variables describe the shell.

    The variables are not enough. Tasks of an srun or mpiexec in that shell inherit them, but have
    no terminal. The first task of ``srun --pty python`` has one, but is not run by a shell.
    """
    if "SLURM_PTY_PORT" not in os.environ:
        return False
    return (os.isatty(0) or os.isatty(2)) and os.getpgrp() != os.getsid(0)


def warn_of_idle_tasks() -> None:
    """Warn a process that trains alone if Slurm has reserved more tasks, and started none."""
    tasks, launch = os.environ.get("SLURM_NTASKS", "1"), place()
    if tasks != "1" and (launch is None or _typed_into_slurm_shell()):
        warnings.warn(
            f"Slurm has reserved {tasks} tasks, and this process trains alone; for {tasks} "
            "workers start it with srun python train.py",
            stacklevel=2,
        )
