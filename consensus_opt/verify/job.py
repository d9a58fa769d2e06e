"""The ranks that ``verify`` runs on: their devices, their workers, and the engines they have."""

import logging
import os
import platform
import resource
import socket
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from importlib import import_module, metadata
from itertools import groupby
from pathlib import Path
from typing import Any

import torch

import consensus_opt
from consensus_opt.backends.failure_detection import brief
from consensus_opt.backends.launch_order import installed_versions
from consensus_opt.backends.launcher import local_rank, place
from consensus_opt.backends.stores import machine
from consensus_opt.log import LOG
from consensus_opt.transports import SoloTransport, Transport
from consensus_opt.transports.raise_on_all_ranks import gather_json, gather_numbers
from consensus_opt.verify.meeting import Rendezvous, engine_of_launcher, find_launch
from consensus_opt.verify.roll_call import RollCall

COMPILE_SECONDS = 240.0
"""The seconds, on top of the timeout, that Triton and DeepSpeed may take to compile at first."""
_REPLICA_SIZES = 16, 12, 8, 6, 5, 4, 3, 2, 1
"""The sizes for which a worker's mean gradient is exact, even if a GPU multiplies by 1 / size."""
_MODULES = {
    "torch": "torch.distributed",
    "deepspeed": "deepspeed",
    "mpi": "consensus_opt.backends.mpi.transport",
    "horovod": "consensus_opt.engines.horovod",
}


@dataclass(frozen=True)
class VerifyJob:
    """One rank's view of the job.

    Attributes:
        timeout: Seconds after which a training counts as hanging.
        engine: The value of ``--engine``, if it was given.
        world: A transport over all ranks, for the comparisons.
        control: A second transport over all ranks, for the outcomes of checks. It is separate
            because a rank that has raised sends its outcome while the others still train.
        replica_size: The number of consecutive ranks in a worker.
        connections: The transports and meshes that trainings share, because each communicator of
            NCCL costs time and memory.
        hosts: The name of each rank's host.
    """

    device: torch.device
    timeout: float
    engine: str | None = None
    world: Transport = field(default_factory=SoloTransport)
    control: Transport = field(default_factory=SoloTransport)
    replica_size: int = 1
    connections: dict[Any, Any] = field(default_factory=dict)
    hosts: list[str] = field(default_factory=lambda: [socket.gethostname()])
    roll_call: RollCall = field(default_factory=RollCall)

    @property
    def rank(self) -> int:
        return self.world.rank

    @property
    def worker(self) -> int:
        return self.rank // self.replica_size

    @property
    def workers(self) -> int:
        return self.world.size // self.replica_size

    def why_not(self, engine: str) -> str:
        """Import an engine, or say why this launch does not allow it."""
        launch = place()
        if launch is None or launch.size == 1:
            return "this process is alone; start several with your launcher"
        if self.engine not in (None, engine) and (self.engine, engine) != ("deepspeed", "torch"):
            return f"--engine is {self.engine}"
        is_chosen = engine == (self.engine or engine_of_launcher())
        if engine in ("torch", "deepspeed") and not torch.distributed.is_initialized():
            return "horovodrun does not set up torch.distributed"
        if engine in ("mpi", "horovod") and not (launch.mpi or is_chosen):
            return f"it needs {'horovodrun or ' * (engine == 'horovod')}an MPI launcher"
        try:
            module = import_module(_MODULES[engine])
        except Exception as error:  # a library that was built for another system raises anything
            if is_chosen:
                raise
            return f"{engine} cannot be imported: {brief(error.__cause__ or error)}"
        if engine == "horovod" and not (is_chosen or module.mpi_built()):
            return "this Horovod was built without MPI"
        return ""


@contextmanager
def connect(engine: str | None, timeout: float) -> Iterator[VerifyJob]:
    """Connect the ranks as ``check`` does, if there are several; collective."""
    launch = find_launch()
    LOG.setLevel(logging.WARNING)  # otherwise each training logs its start and its summary
    if launch is None:
        yield VerifyJob(_device(), timeout)
        return

    os.environ.setdefault("NCCL_LAUNCH_ORDER_IMPLICIT", "1")  # as consensus-opt run does
    chosen = engine or engine_of_launcher()
    if chosen == "horovod":
        with suppress(ImportError):  # connecting reports it
            import_module(_MODULES[chosen])  # a script imports the adapter before hvd.init()
    # DeepSpeed calls deprecated collectives, about which torch warns in each step.
    warnings.filterwarnings("ignore", category=FutureWarning, module="torch.distributed")
    torch.set_num_threads(1)  # all ranks of a node compute their references at the same time
    _allow_more_sockets()
    rendezvous = Rendezvous(launch, chosen, timeout)
    world = rendezvous.connect()
    with rendezvous.stage("exchange tensors", rendezvous.advice):
        world.timeout += COMPILE_SECONDS  # the duplicate waits for ranks that still compile
        control = world.duplicate()
        own = socket.gethostname(), f"{machine()} {world.rank - local_rank()}"
        hosts, nodes = map(list, zip(*gather_json(control, own), strict=True))
        roll_call = RollCall(rendezvous.spare_store(world), world.rank, world.size)
    size = replica_size_for(nodes)
    yield VerifyJob(_device(), timeout, engine, world, control, size, {}, hosts, roll_call)
    roll_call.close()
    with rendezvous.stage("shut down", "The rows above are complete."):
        gather_numbers(control, [0])  # a rank that exits would have the launcher end rank 0
        rendezvous.close()


def replica_size_for(nodes: list[str]) -> int:
    """Return the size of a worker, given the node of each rank; a single node is divided."""
    sizes = {len(list(ranks)) for _, ranks in groupby(nodes)}
    if len(sizes) > 1:
        return 1
    (size,) = sizes
    return next(
        candidate
        for candidate in _REPLICA_SIZES
        if size % candidate == 0 and candidate < len(nodes)
    )


def _device() -> torch.device:
    if torch.cuda.is_available():
        return torch.device("cuda", torch.cuda.current_device())
    return torch.device("cpu")


def _allow_more_sockets() -> None:
    """Raise the limit of open files, since each gloo group has a socket for each of its ranks."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def software() -> str:
    """Name the versions on which the ranks should agree."""
    found = [
        f"consensus-opt {consensus_opt.__version__}",
        f"Python {platform.python_version()}",
        f"torch {torch.__version__}",
    ]
    for package in "triton", "deepspeed", "horovod", "mpi4py":
        with suppress(metadata.PackageNotFoundError):
            found.append(f"{package} {metadata.version(package)}")
    if torch.cuda.is_available():
        hip = torch.version.hip
        found.append(f"ROCm {hip}" if hip else f"CUDA {torch.version.cuda}")
        found.append(f"NCCL {installed_versions().nccl or 'missing'}")
    return ", ".join(found)


def versions(device: torch.device) -> str:
    """Also describe this rank's installation and its device, for a bug report."""
    found = [software(), f"installed in {Path(consensus_opt.__file__).parent}"]
    if device.type == "cuda":
        with suppress(OSError):
            found.append("driver " + Path("/sys/module/nvidia/version").read_text().strip())
        found.append(torch.cuda.get_device_name(device))
    return ", ".join([*found, platform.platform()])
