"""Where a process learns which worker it is, and which engine carries its messages.

`launch()` joins the workers that a launcher started (torchrun, mpirun, horovodrun, deepspeed) and
gives the training loop a `Worker` with the transport to the others.
"""

import os
import platform
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta

import torch
import torch.distributed as dist

from consensus_opt.backends.detect import find_transport
from consensus_opt.integrations.environment import place
from consensus_opt.transports import SoloTransport, Transport

ENGINES = ("torch", "mpi", "horovod", "deepspeed")
TIMEOUT = 120.0
LOCAL_RANKS = ("LOCAL_RANK", "HOROVOD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_RANK", "SLURM_LOCALID")
"""Slurm is last: the other launchers run inside its jobs."""


@dataclass(frozen=True)
class Worker:
    """This process among the others; `engine` carries the messages."""

    transport: Transport
    device: torch.device
    engine: str

    @property
    def rank(self) -> int:
        """Number of this worker."""
        return self.transport.rank

    @property
    def size(self) -> int:
        """Number of workers."""
        return self.transport.size

    @property
    def first(self) -> bool:
        """Whether this worker speaks for all: it prints and writes the files."""
        return self.rank == 0

    def gather(self, values: Sequence[float]) -> list[list[float]]:
        """Every worker's numbers, in rank order, the same bits on every worker."""
        rows: list[list[float]] = self.transport.gather(
            torch.tensor(values, dtype=torch.float64)
        ).tolist()
        return rows


@contextmanager
def launch(device: str = "cpu", engine: str | None = None) -> Iterator[Worker]:
    """Join the other workers, and leave them in good order.

    Args:
        device: "cpu", or "cuda" (the GPU numbered LOCAL_RANK; ranks share GPUs where there are
            fewer).
        engine: one of `ENGINES`; by default the one that the launcher is for.
    """
    where = torch.device("cuda", choose_gpu()) if device == "cuda" else torch.device("cpu", 0)
    started = place()
    if engine is None and started is not None and started.size > 1:
        horovod = started.variable == "HOROVOD_SIZE"
        engine = "mpi" if started.mpi else "horovod" if horovod else "torch"
    with _transport(engine, device) as transport:
        yield Worker(transport, where, engine or "alone")


def choose_gpu() -> int:
    """Take one of this machine's GPUs, and return its number.

    NCCL refuses two ranks of one host on one GPU. So ranks that share one have hosts of their own.
    """
    local_rank = next((os.environ[name] for name in LOCAL_RANKS if name in os.environ), 0)
    host, gpu = divmod(int(local_rank), torch.cuda.device_count())
    os.environ |= {"NCCL_HOSTID": f"{platform.node()}-{host}", "LOCAL_RANK": str(gpu)}
    torch.cuda.set_device(gpu)
    return gpu


@contextmanager
def _transport(engine: str | None, device: str) -> Iterator[Transport]:
    if engine is None:
        yield SoloTransport()
    elif engine == "mpi":
        yield find_transport(TIMEOUT)
    elif engine == "horovod":
        import horovod.torch as hvd

        hvd.init()
        yield find_transport(TIMEOUT)
        hvd.barrier()
        hvd.shutdown()
    else:
        from consensus_opt.integrations.torch_distributed import TorchTransport

        backend = "nccl" if device == "cuda" else "gloo"
        dist.init_process_group(backend, timeout=timedelta(seconds=TIMEOUT))
        try:
            yield TorchTransport(timeout=TIMEOUT)
        finally:
            dist.destroy_process_group()
