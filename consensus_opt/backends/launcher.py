"""Reads rank and world size from the environment variables of the launcher.

Every launcher uses different variables, and a process inherits those of all launchers around it.
The innermost one counts. That is torchrun if mpirun starts one on each node, and mpirun if it runs
in a container or a pod that has exported ``RANK``. Nothing here starts a backend.
"""

import os
import re
import sys
from multiprocessing import parent_process
from typing import NamedTuple
from warnings import warn

import torch
import torch.distributed as dist

STORE = "CONSENSUS_OPT_STORE"
"""The environment variable that makes a job elastic: the address of its store."""


class LaunchInfo(NamedTuple):
    """The rank of this process and the world size, according to a launcher."""

    launcher: str
    variable: str  # the environment variable that gave the size
    mpi: bool  # whether the launcher starts MPI programs
    rank: int
    size: int


class Launcher(NamedTuple):
    """The variables that a launcher sets; an empty name stands for one that it lacks."""

    name: str
    mpi: bool
    rank: str
    size: str
    local_rank: str = ""
    local_size: str = ""


def _with_prefix(name: str, prefix: str, mpi: bool) -> Launcher:
    """Describe a launcher whose four variables begin alike, and have the usual endings."""
    endings = "RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE"
    return Launcher(name, mpi, *(prefix + each for each in endings))


UNSET = "unset RANK WORLD_SIZE LOCAL_RANK LOCAL_WORLD_SIZE LOCAL_SIZE"
"""The command that removes what a container, a pod or an outer launcher has exported."""
_TASKS = "SLURM_STEP_NUM_TASKS"
_TORCHRUN = Launcher(
    "torchrun or the deepspeed launcher",
    False,
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
)
_HOROVODRUN = _with_prefix("horovodrun", "HOROVOD_", mpi=False)
LAUNCHERS = (
    _TORCHRUN,
    _HOROVODRUN,
    _with_prefix("mpirun of Open MPI", "OMPI_COMM_WORLD_", mpi=True),
    _with_prefix("mpirun of MVAPICH", "MV2_COMM_WORLD_", mpi=True),
    Launcher(
        "mpiexec of MPICH or Intel MPI",
        True,
        "PMI_RANK",
        "PMI_SIZE",
        "MPI_LOCALRANKID",
        "MPI_LOCALNRANKS",
    ),
    Launcher("srun with PMIx", True, "PMIX_RANK", _TASKS),
    Launcher("srun on a Cray", True, "PALS_RANKID", _TASKS, "PALS_LOCAL_RANKID", "PALS_LOCAL_SIZE"),
    Launcher("srun", False, "SLURM_PROCID", _TASKS, "SLURM_LOCALID", "SLURM_STEP_TASKS_PER_NODE"),
)
"""The order is their usual nesting, innermost first. Containers and scripts also set ``RANK``."""


def place() -> LaunchInfo | None:
    """Return rank and size according to the innermost launcher; None without a launcher."""
    found = _present()
    return found.get(_innermost(found))


def local_rank() -> int:
    """Return this process's rank within its node, under any launcher; 0 without one.

    It chooses the GPU: ``torch.cuda.set_device(local_rank())``.
    """
    return int(_first(*(each.local_rank for each in _asked_about_node())) or 0)


def local_size() -> int | None:
    """Return the number of ranks on this node; None if the launcher does not report it."""
    return _local_size(_asked_about_node())


def disagreement() -> str:
    """Say what to unset if the variables leave open which launcher is the innermost; else ""."""
    found = _present()
    other = _innermost_other(found)
    if _TORCHRUN not in found or other is None or _confirmed(found):
        return ""
    first, second = found[_TORCHRUN], found[other]
    if second.size == 1 or other == _HOROVODRUN:
        return ""
    is_independent = first.size == 1 or other.size == _TASKS  # torchrun never starts srun
    if _is_torchrun() and (_nodes_of_torchrun() == second.size or is_independent):
        return ""
    if not _is_torchrun() and (first.size <= second.size or first.size % second.size):
        return ""
    return (
        f"RANK and WORLD_SIZE say that this is rank {first.rank} of {first.size}, and {other.name} "
        f"that it is rank {second.rank} of {second.size} ({other.size}); either may be inherited. "
        f"If {other.name} starts the ranks, write '{UNSET}' before it. If it starts a launcher or "
        "a script that starts them, initialise torch.distributed before the optimizer, or for "
        f"independent jobs write 'unset {other.size}' in each"
    )


def _present() -> dict[Launcher | None, LaunchInfo]:
    """Return what each launcher says whose variables are set."""
    found: dict[Launcher | None, LaunchInfo] = {}
    for each in LAUNCHERS:
        if not (os.environ.get(each.rank) and os.environ.get(each.size)):
            continue
        if each.size in (_TASKS, "PMI_SIZE") and _typed_into_slurm_shell():
            found[each] = LaunchInfo("an interactive shell of srun", each.size, False, 0, 1)
        else:
            rank, size = int(os.environ[each.rank]), int(os.environ[each.size])
            found[each] = LaunchInfo(each.name, each.size, each.mpi, rank, size)
    return found


def _innermost(found: dict[Launcher | None, LaunchInfo]) -> Launcher | None:
    found = _confirmed(found) or found
    other = _innermost_other(found)
    if _TORCHRUN in found and (other is None or _is_set_inside(found[_TORCHRUN], found[other])):
        return _TORCHRUN
    return other


def _innermost_other(found: dict[Launcher | None, LaunchInfo]) -> Launcher | None:
    """Choose among the launchers other than torchrun; one that started a single process yields.

    It does not yield to srun, with which mpirun starts its own daemons.
    """
    others = [each for each in LAUNCHERS[1:] if each in found]
    several = [each for each in others if found[each].size > 1 and each.size != _TASKS]
    return next(iter(several or others), None)


def _is_set_inside(ranks: LaunchInfo, other: LaunchInfo) -> bool:
    """Tell whether ``RANK`` was set below the other launcher, and not inherited through it."""
    if other.size == 1:
        return True
    if other.variable == _HOROVODRUN.size:
        return _is_torchrun() and _nodes_of_torchrun() == other.size
    # A script that spawns its own ranks gives each process of the other launcher an equal block.
    block, rest = divmod(ranks.size, other.size)
    if _is_torchrun():
        return True
    if block <= 1 or rest:
        return False
    is_in_own_block = ranks.rank // block == other.rank
    is_spawned = parent_process() is not None
    return is_in_own_block or is_spawned


def _is_torchrun() -> bool:
    """Tell whether torchrun or the deepspeed launcher set ``RANK``, and not a script or a pod."""
    return bool(_first("TORCHELASTIC_RUN_ID", "CROSS_RANK"))


def _nodes_of_torchrun() -> int:
    """Return the number of nodes that goes with ``WORLD_SIZE``; 0 if it is not reported."""
    return int(_first("GROUP_WORLD_SIZE", "CROSS_SIZE") or 0)


def running_backends() -> dict[str, tuple[int, int]]:
    """Return the rank and the size that each initialised backend reports, by its name."""
    hvd, mpi = sys.modules.get("horovod.torch"), sys.modules.get("mpi4py.MPI")
    running = {}
    if dist.is_initialized():
        running["torch.distributed"] = dist.get_rank(), dist.get_world_size()
    if hvd is not None and hvd.is_initialized():
        running["Horovod"] = hvd.rank(), hvd.size()
    # MPI also runs, with one rank, in any program that imports mpi4py without mpirun.
    if mpi and mpi.Is_initialized() and not mpi.Is_finalized() and mpi.COMM_WORLD.Get_size() > 1:
        running["MPI"] = mpi.COMM_WORLD.Get_rank(), mpi.COMM_WORLD.Get_size()
    return running


def _confirmed(found: dict[Launcher | None, LaunchInfo]) -> dict[Launcher | None, LaunchInfo]:
    """Return the launchers whose ranks a backend has connected already."""
    running = next(iter(running_backends().values()), None) if len(found) > 1 else None
    return {key: at for key, at in found.items() if at.size > 1 and (at.rank, at.size) == running}


def _asked_about_node() -> tuple[Launcher, ...]:
    """Return the launchers whose local rank and size count, in the order in which to ask them."""
    found = _present()
    inner = _innermost(found)
    if inner is None or inner == _TORCHRUN:
        return LAUNCHERS
    asked = LAUNCHERS[LAUNCHERS.index(inner) :]
    ranks, own = found.get(_TORCHRUN, found[inner]), found[inner]
    if (ranks.rank, ranks.size) != (own.rank, own.size):
        return asked
    # A wrapper script may have set LOCAL_RANK on purpose: to 0 where each rank sees one GPU.
    if (_local_size(asked) or 1) == 1 or torch.cuda.device_count() == 1:
        return _TORCHRUN, *asked
    return _TORCHRUN._replace(local_rank=""), *asked


def _local_size(asked: tuple[Launcher, ...]) -> int | None:
    names = [each.local_size for each in asked]
    if names[0] == _TORCHRUN.local_size:
        names.insert(1, "LOCAL_SIZE")  # the deepspeed launcher's
    found = re.fullmatch(r"(\d+)(\(x\d+\))?", _first(*names))  # Slurm writes 8 on 2 nodes as 8(x2)
    return int(found[1]) if found else None


def _first(*names: str) -> str:
    return next(filter(None, map(os.environ.get, names)), "")


def _typed_into_slurm_shell() -> bool:
    """Tell whether this is a command in ``srun --pty bash``, whose variables describe the shell.

    The variables are not enough. Tasks of an srun or mpiexec in that shell inherit them, but have
    no terminal. The first task of ``srun --pty python`` has one, but is not run by a shell.
    """
    if "SLURM_PTY_PORT" not in os.environ:
        return False
    return (os.isatty(0) or os.isatty(2)) and os.getpgrp() != os.getsid(0)


def warn_of_idle_tasks() -> None:
    """Warn a process that trains alone if Slurm has reserved more tasks."""
    tasks, launch = os.environ.get("SLURM_NTASKS", "1"), place()
    several = [each for each in _present().values() if each.size > 1]
    if tasks != "1" and (launch is None or _typed_into_slurm_shell()):
        warn(
            f"Slurm has reserved {tasks} tasks, and this process trains alone; for {tasks} "
            "workers start it with srun python train.py",
            stacklevel=2,
        )
    elif launch and launch.size == 1 and several:
        warn(
            f"{several[0].launcher} started {several[0].size} processes, and this one trains "
            f"alone, because {launch.variable} is 1; if that variable is inherited, unset it",
            stacklevel=2,
        )
