"""Initialises torch.distributed under any launcher."""

from __future__ import annotations

import os
import socket
from datetime import timedelta
from importlib.util import find_spec

import torch.distributed as dist

from consensus_opt.backends.launcher import LAUNCHERS, LaunchInfo, local_rank, local_size, place
from consensus_opt.errors import TIMEOUT, PeerError, seconds
from consensus_opt.transports.raise_on_all_ranks import gather_texts


def init_process_group(backend: str = "gloo", timeout: float | timedelta = TIMEOUT) -> None:
    """Initialise torch.distributed under any launcher; its ``env://`` supports only torchrun.

    Rank and size come from the launcher's variables. The address is ``MASTER_ADDR:MASTER_PORT``;
    under an MPI launcher with mpi4py, rank 0 chooses and broadcasts one if none is set. Brackets
    around an IPv6 address are optional. For NCCL, ``LOCAL_RANK`` is set as torchrun sets it.

    Args:
        backend: As for ``torch.distributed.init_process_group``.
        timeout: Seconds to wait for other ranks, now and later: optimizers inherit it.

    Raises:
        RuntimeError: If no launcher started this process, or the address is missing.
        PeerError: If the ranks do not meet in time. Names the address, the rank and the size.
    """
    timeout = seconds(timeout)
    if (launch := place()) is None:
        known = ", ".join(size for *_, size in LAUNCHERS)
        raise RuntimeError(
            f"no launcher started this process: none of {known} is set; start it with "
            "torchrun --nproc-per-node=4 train.py, mpirun -n 4 python train.py or, in sbatch and "
            "salloc, srun python train.py; or alone with RANK=0 WORLD_SIZE=1 python train.py"
        )
    host, port = _address(launch, timeout)
    if ":" in host:  # IPv6
        host = f"[{host.strip('[]')}]"
    if backend != "gloo" and local_size():  # since 2.15, torch connects the GPU of this number
        os.environ.setdefault("LOCAL_RANK", str(local_rank()))
    try:
        dist.init_process_group(
            backend,
            init_method=f"tcp://{host}:{port}",
            rank=launch.rank,
            world_size=launch.size,
            timeout=timedelta(seconds=timeout),
        )
    except (RuntimeError, ValueError) as error:
        raise PeerError(
            f"rank {launch.rank} of {launch.size} did not meet the others at {host}:{port} within "
            f"{timeout:g} s; rank 0 has to run on {host}, with port {port} free and open to the "
            "other nodes; set MASTER_ADDR and MASTER_PORT to its address, the same on all "
            f"ranks. The backend said: {error}"
        ) from error


def _address(launch: LaunchInfo, timeout: float) -> tuple[str, int]:
    missing = [name for name in ("MASTER_ADDR", "MASTER_PORT") if name not in os.environ]
    if not missing:
        return os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if launch.size == 1:
        return "127.0.0.1", 0
    if not launch.mpi or find_spec("mpi4py") is None:
        verb = "is" if len(missing) == 1 else "are"
        raise RuntimeError(
            f"{' and '.join(missing)} {verb} not set, and {launch.launcher} does not report rank "
            "0's host; set MASTER_ADDR to it and MASTER_PORT to a free port there, the same "
            "on all ranks (mpirun -x MASTER_ADDR=host1 -x MASTER_PORT=29500 ...)"
            + (", or pip install mpi4py, so that rank 0 can broadcast them" if launch.mpi else "")
            + f"; to train alone, start with {launch.variable}=1 python train.py"
        )
    return _chosen_by_rank_zero(timeout)


def _chosen_by_rank_zero(timeout: float) -> tuple[str, int]:
    from consensus_opt.backends.mpi.transport import MPITransport

    dual_stack = socket.has_dualstack_ipv6()  # torch listens on IPv4 and IPv6
    family = socket.AF_INET6 if dual_stack else socket.AF_INET
    with socket.create_server(("", 0), family=family, dualstack_ipv6=dual_stack) as probe:
        own = f"{socket.getfqdn()} {probe.getsockname()[1]}"
    texts = gather_texts(MPITransport(timeout=timeout), own)
    hosts, ports = zip(*(text.split() for text in texts), strict=True)
    host = "127.0.0.1" if len(set(hosts)) == 1 else hosts[0]
    return os.environ.get("MASTER_ADDR", host), int(ports[0])
