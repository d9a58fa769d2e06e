"""Initialises torch.distributed under any launcher."""

import os
import socket
from contextlib import suppress
from datetime import timedelta
from importlib.util import find_spec
from typing import Any

import torch.distributed as dist

from consensus_opt.backends import lifelines
from consensus_opt.backends.launcher import (
    LAUNCHERS,
    LaunchInfo,
    disagreement,
    local_rank,
    local_size,
    place,
)
from consensus_opt.backends.stores import serve_store, to_listen_on
from consensus_opt.errors import TIMEOUT, PeerError, seconds
from consensus_opt.transports.raise_on_all_ranks import gather_texts
lazy from consensus_opt.backends.mpi.transport import MPITransport


def init_process_group(backend: str = "gloo", timeout: float | timedelta = TIMEOUT) -> None:
    """Initialise torch.distributed under any launcher; its ``env://`` supports only torchrun.

    Rank and size come from the launcher's variables. The address is ``MASTER_ADDR:MASTER_PORT``;
    under an MPI launcher with mpi4py, rank 0 chooses and broadcasts one if none is set.

    Args:
        backend: As for ``torch.distributed.init_process_group``.
        timeout: Seconds to wait for other ranks, now and later: optimizers inherit it.

    Raises:
        RuntimeError: If no launcher started this process, launchers disagree, or the address is
            missing.
        PeerError: If the ranks do not meet in time. Names the address, the rank and the size.

    Note:
        Brackets around an IPv6 address are optional. For NCCL, ``LOCAL_RANK`` is set as torchrun
        sets it. Rank 0 listens only on that address, if it can tell which of its own the others
        will use.
    """
    timeout = seconds(timeout)
    if (launch := place()) is None:
        known = ", ".join(dict.fromkeys(each.size for each in LAUNCHERS))
        raise RuntimeError(
            f"no launcher started this process: none of {known} is set; start it with "
            "torchrun --nproc-per-node=4 train.py, mpirun -n 4 python train.py or, in sbatch and "
            "salloc, srun python train.py; or alone with RANK=0 WORLD_SIZE=1 python train.py"
        )
    if (doubt := disagreement()) and launch.variable != "WORLD_SIZE":
        raise RuntimeError(doubt)  # another rank may believe its RANK, and would never come
    host, port = _address(launch, timeout)
    if (store := serve_meeting(launch, host.strip("[]"), port, timeout)) is not None:
        port = store.port
    if ":" in host:  # IPv6
        host = f"[{host.strip('[]')}]"
    if backend != "gloo" and local_size():  # since 2.15, torch connects the GPU of this number
        os.environ["LOCAL_RANK"] = str(local_rank())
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
            "other nodes; set MASTER_ADDR and MASTER_PORT to its IP address, the same on all "
            f"ranks. {doubt and f'{doubt}. '}The backend said: {error}"
        ) from error
    lifelines.watch_default_group()


def serve_meeting(launch: LaunchInfo, host: str, port: int, timeout: float) -> Any:
    """On rank 0, host the job's store on one address; torch shares the server while it exists.

    Returns:
        The store; None if torchrun or another rank hosts it, or if that is left to torch.
    """
    if launch.rank or os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        return None
    address = to_listen_on(host, is_one_node=launch.size in (1, local_size()))
    if address:
        with suppress(OSError):  # torch shares a store of this process, or says what is wrong
            return serve_store(address, port, timedelta(seconds=timeout), is_shared=True)
    return None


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
    with socket.socket(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET) as probe:
        probe.bind(("", 0))  # finds a port that is free on all addresses, and does not listen
        own = f"{socket.getfqdn()} {probe.getsockname()[1]}"
    texts = gather_texts(MPITransport(timeout=timeout), own)
    hosts, ports = zip(*(text.split() for text in texts), strict=True)
    host = "127.0.0.1" if len(set(hosts)) == 1 else hosts[0]
    return os.environ.get("MASTER_ADDR", host), int(ports[0])
