"""Initialises torch.distributed under any launcher."""

from __future__ import annotations

import os
import socket
from datetime import timedelta
from importlib.util import find_spec

import torch.distributed as dist

from consensus_opt.backends.launcher import LAUNCHERS, Place, place
from consensus_opt.errors import TIMEOUT, PeerError
from consensus_opt.transports.raise_on_all_ranks import gather_texts


def init_process_group(backend: str = "gloo", timeout: float = TIMEOUT) -> None:
    """Initialise torch.distributed under any launcher, where its ``env://`` knows only torchrun's.

    Rank and size are those of :func:`place`. The address is ``MASTER_ADDR:MASTER_PORT``; under an
    MPI launcher and with mpi4py, rank 0 chooses one and tells the others, if it is not given.
    An IPv6 address may have brackets or not.

    Args:
        backend: As for ``torch.distributed.init_process_group``.
        timeout: Seconds to wait for the others.

    Raises:
        RuntimeError: If no launcher started this process, or the address is missing.
        PeerError: If the ranks do not meet in time. Names the address, the rank and the size.
    """
    here = place()
    if here is None:
        known = ", ".join(size for *_, size in LAUNCHERS)
        raise RuntimeError(
            f"no launcher started this process: none of {known} is set; start it with "
            "torchrun --nproc-per-node=4 train.py, mpirun -n 4 python train.py or, in sbatch and "
            "salloc, srun python train.py; or alone with RANK=0 WORLD_SIZE=1 python train.py"
        )
    host, port = _address(here, timeout)
    if ":" in host:  # IPv6
        host = f"[{host.strip('[]')}]"
    try:
        dist.init_process_group(
            backend,
            init_method=f"tcp://{host}:{port}",
            rank=here.rank,
            world_size=here.size,
            timeout=timedelta(seconds=timeout),
        )
    except (RuntimeError, ValueError) as error:
        raise PeerError(
            f"rank {here.rank} of {here.size} did not meet the others at {host}:{port} within "
            f"{timeout:g} s; rank 0 has to run on {host}, with port {port} free and open to the "
            "other machines; set MASTER_ADDR and MASTER_PORT to its address, the same on all "
            f"ranks. The engine said: {error}"
        ) from error


def _address(here: Place, timeout: float) -> tuple[str, int]:
    missing = [name for name in ("MASTER_ADDR", "MASTER_PORT") if name not in os.environ]
    if not missing:
        return os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if here.size == 1:
        return "127.0.0.1", 0
    if not here.mpi or find_spec("mpi4py") is None:
        verb = "is" if len(missing) == 1 else "are"
        raise RuntimeError(
            f"{' and '.join(missing)} {verb} not set, and {here.launcher} does not tell where rank "
            "0 is; set MASTER_ADDR to rank 0's host and MASTER_PORT to a free port there, the same "
            "on all ranks (mpirun -x MASTER_ADDR=host1 -x MASTER_PORT=29500 ...)"
            + (", or pip install mpi4py, by which rank 0 tells the others" if here.mpi else "")
            + f"; to train alone, start with {here.variable}=1 python train.py"
        )
    return _chosen_by_rank_zero(timeout)


def _chosen_by_rank_zero(timeout: float) -> tuple[str, int]:
    from consensus_opt.backends.mpi.transport import MPITransport

    both = socket.has_dualstack_ipv6()  # torch listens on both kinds of address
    family = socket.AF_INET6 if both else socket.AF_INET
    with socket.create_server(("", 0), family=family, dualstack_ipv6=both) as probe:
        own = f"{socket.getfqdn()} {probe.getsockname()[1]}"
    texts = gather_texts(MPITransport(timeout=timeout), own)
    hosts, ports = zip(*(text.split() for text in texts), strict=True)
    host = "127.0.0.1" if len(set(hosts)) == 1 else hosts[0]
    return os.environ.get("MASTER_ADDR", host), int(ports[0])
