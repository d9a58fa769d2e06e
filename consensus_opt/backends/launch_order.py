"""Tells a job at its start if it needs ``NCCL_LAUNCH_ORDER_IMPLICIT``, and that does not work.

A GPU that uses one NCCL communicator inside its worker and another between workers can deadlock
without it. Under Horovod and MPI, rounds do not use NCCL beside a node's collectives.
"""

import ctypes
import os
from collections import Counter
from collections.abc import Iterable
from functools import cache
from typing import NamedTuple
from warnings import warn

import torch
from torch import Tensor
from torch.torch_version import TorchVersion

from consensus_opt.transports import Transport
from consensus_opt.transports.raise_on_all_ranks import gather_json

_MAY_HANG = "each GPU uses NCCL both inside its worker and between workers, so NCCL may hang"
_SERIALIZES = "so NCCL's calls inside a worker wait for those between workers"
_warn_once = cache(warn)


class Versions(NamedTuple):
    """The versions of NCCL, of torch's CUDA and of the driver's CUDA; an unknown one is empty."""

    nccl: str = ""
    cuda: str = ""
    driver: str = ""


def installed_versions() -> Versions:
    """Return the versions of this process."""
    nccl = ""
    if torch.distributed.is_nccl_available():
        nccl = ".".join(map(str, torch.cuda.nccl.version()[:3]))  # type: ignore[no-untyped-call]
    if torch.version.cuda is None:
        return Versions(nccl)
    return Versions(nccl, torch.version.cuda, _cuda_of_driver())


def _cuda_of_driver() -> str:
    """Ask the driver, which may be older than torch's CUDA. It writes 12.2 as 12020."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return ""
    version = ctypes.c_int()
    status = driver.cuDriverGetVersion(ctypes.pointer(version))
    major, rest = divmod(version.value, 1000)
    return f"{major}.{rest // 10}" if status == 0 else ""


def is_ordered() -> bool:
    """Tell whether this process has asked NCCL to start the calls of all communicators in order."""
    return os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT") == "1"


def fault_of(has_variable: bool, versions: Versions) -> str:
    """Say why a rank cannot overlap two communicators, if so; :func:`describe` fills in where."""
    if _is_older(versions.nccl, "2.26"):
        return (
            f"NCCL {versions.nccl} ignores NCCL_LAUNCH_ORDER_IMPLICIT {{where}}, and {_MAY_HANG}; "
            "install a torch with NCCL 2.26 or newer"
        )
    if not has_variable:
        return (
            f"NCCL_LAUNCH_ORDER_IMPLICIT is not 1 {{where}}, and {_MAY_HANG}; set "
            "NCCL_LAUNCH_ORDER_IMPLICIT=1 before the launcher on every node, or give mpirun '-x "
            "NCCL_LAUNCH_ORDER_IMPLICIT=1'"
        )
    for owner, version in {"torch": versions.cuda, "driver": versions.driver}.items():
        if _is_older(version, "12.3"):
            return (
                f"the installed {owner} is for CUDA {version} {{where}}, {_SERIALIZES}; install a "
                "torch and a driver for CUDA 12.3 or newer"
            )
    return ""


def _is_older(version: str, needed: str) -> bool:
    return bool(version) and TorchVersion(version) < needed


def describe(faults: Counter[str]) -> list[str]:
    """Return a warning for each result of :func:`fault_of`, given how many ranks have it."""
    return [
        fault.format(where=f"on {ranks} of the job's ranks")
        for fault, ranks in faults.items()
        if fault
    ]


def warn_of_unordered_nccl(
    transport: Transport, shards: Transport, parameters: Iterable[Tensor]
) -> None:
    """Warn on the first rank of the faults of all ranks; collective in a job that needs it."""
    levels = [level for level in (shards, *transport.levels()) if level.size > 1]
    if sum(level.waits_on_device for level in levels) < 2:
        return
    faults = Counter[str]()
    if any(p.is_cuda for p in parameters):
        faults[fault_of(is_ordered(), installed_versions())] = 1
    for level in levels:
        faults = sum(map(Counter, gather_json(level, faults)), Counter())
    if not any(level.rank for level in levels):
        for warning in describe(faults):
            _warn_once(warning)
