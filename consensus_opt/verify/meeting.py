"""The ranks of ``check`` and ``verify`` connect as those of a training would, or say why not.

Backends wait for a peer inside calls that Python cannot interrupt, some with no timeout. So a
timer prints the message and ends the process.
"""

import faulthandler
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

import psutil
import torch
import torch.distributed as dist

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.failure_detection import brief
from consensus_opt.backends.launcher import LaunchInfo, disagreement, local_rank, place
from consensus_opt.backends.rendezvous import init_process_group, serve_meeting
from consensus_opt.backends.stores import INTERFACE_VARIABLES, meet, own_address_toward
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.transports.raise_on_all_ranks import gather_texts
lazy from consensus_opt.backends.horovod.gloo import connect as over_horovod
lazy from consensus_opt.backends.horovod.transport import hvd
lazy from consensus_opt.backends.mpi.transport import MPITransport

_TORCH: Any = dist
_GRACE = 3.0
"""Grace period in seconds for the backend's own error, which is more specific than the timer's."""
_STDERR = 2
_COMMANDS = {
    "horovod": "horovodrun --network-interface {0}",
    "mpi": "mpirun --mca btl_tcp_if_include {0}",
}


def engine_of_launcher() -> str:
    """Return the default of ``--engine`` for this process's launcher."""
    if "HOROVOD_RANK" in os.environ:  # over MPI, horovodrun looks like mpirun
        return "horovod"
    return "deepspeed" if "CROSS_RANK" in os.environ else "torch"


def find_launch() -> LaunchInfo | None:
    """Return this rank's place among several, or None if it is alone; raise if that is in doubt."""
    here = place()
    if here and (doubt := disagreement()) and (here.size == 1 or here.variable != "WORLD_SIZE"):
        raise ValueError(doubt)
    return here if here and here.size > 1 else None


@contextmanager
def time_limit(seconds: float, end_process: Callable[[], NoReturn]) -> Iterator[None]:
    """End the process from another thread if the block takes longer."""
    timer = threading.Timer(seconds, end_process)
    timer.start()
    # The timer cannot run while a backend holds the GIL.
    faulthandler.dump_traceback_later(seconds + 4 * _GRACE, file=_STDERR, exit=True)
    try:
        yield
    finally:
        timer.cancel()
        faulthandler.cancel_dump_traceback_later()


class Rendezvous:
    """One rank's connection to the others; each stage has ``timeout`` seconds.

    Attributes:
        advice: What to try where the ranks do not connect.
    """

    def __init__(self, here: LaunchInfo, engine: str, timeout: float) -> None:
        self._here = here
        self._engine = engine
        self._timeout = timeout
        self._store: Any = None
        self.advice = interface_advice(engine)

    def connect(self) -> BackendTransport:
        """Initialize the backend, and return a transport over all ranks."""
        if gpus := torch.cuda.device_count():
            torch.cuda.set_device(local_rank() % gpus)
        uses_torch = self._engine not in ("horovod", "mpi")
        if uses_torch and {"MASTER_ADDR", "MASTER_PORT"} <= os.environ.keys():
            last = self._wait_for_ranks()
            self.advice = interface_advice(self._engine, last)
            advice = self.advice
        else:
            advice = f"Either a rank has not started, or the network is wrong.\n{self.advice}"
        with self.stage("connect to the other ranks", advice):
            transport = self._start_backend()
        if transport.size != self._here.size:
            raise ValueError(
                f"{self._here.launcher} started {self._here.size} ranks, and {transport.backend} "
                f"sees {transport.size}; use that backend's own launcher, or give another --engine"
            )
        return transport

    def spare_store(self, world: BackendTransport) -> Any:
        """Return an empty store that no backend waits on, or None if there is none; collective."""
        store = self._store
        if store is None:
            meeting = meet(world, range(world.size))
            store = None if meeting.problem else meeting.store
        name, *_ = gather_texts(world, f"spare/{time.time()}")  # torchrun's outlives a restart
        return store and _TORCH.PrefixStore(name, store)

    @contextmanager
    def stage(self, task: str, advice: str, busy: float = 0.0) -> Iterator[None]:
        """End the process with status 1 and this advice if the block fails or takes too long.

        The block may work for ``busy`` seconds on top of the timeout.
        """

        def fail(cause: str) -> NoReturn:
            who = f"rank {self._here.rank} on {socket.gethostname()}"
            sys.stderr.write(f"\nconsensus-opt: {who} could not {task}: {cause}\n{advice}\n\n")
            sys.stderr.flush()
            time.sleep(_GRACE)  # the launcher ends the other ranks, which may know the cause
            os._exit(1)

        late = f"no answer within {self._timeout:g} s (--timeout)"
        try:
            with time_limit(self._timeout + busy + _GRACE, partial(fail, late)):
                yield
        except ImportError as error:
            raise ValueError(str(error)) from error
        except (RuntimeError, OSError, ValueError) as error:
            fail(brief(error.__cause__ or error))

    def _wait_for_ranks(self) -> str:
        """Wait for all ranks at the store, to tell an absent rank from a wrong interface.

        Return the address from which the highest rank connected.
        """
        host, port = os.environ["MASTER_ADDR"].strip("[]"), os.environ["MASTER_PORT"]
        rank = self._here.rank
        limit = timedelta(seconds=self._timeout)
        serves = rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
        advice = (
            "Start the command on every node, with the same address and port.\n"
            f"Rank 0 has to run on {host}, with port {port} free and open to the others.\n"
            "If nodes resolve that name differently, give its IP address in MASTER_ADDR."
        )
        with self.stage(f"meet the others at {host}:{port}", advice):
            deadline = time.monotonic() + self._timeout
            self._store = serve_meeting(self._here, host, int(port), self._timeout)
            if self._store is None:
                self._store = _TORCH.TCPStore(
                    host, int(port), None, serves, limit, multi_tenant=True
                )
            self._store.set(f"check/{rank}", own_address_toward(host, socket.AF_INET))
            absent = [*range(self._here.size)]
            while absent := [m for m in absent if not self._store.check([f"check/{m}"])]:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"ranks {absent} are absent after {self._timeout:g} s")
                time.sleep(0.1)
            return str(self._store.get(f"check/{self._here.size - 1}").decode())

    def _start_backend(self) -> BackendTransport:
        if self._engine == "horovod":
            hvd.init()
            transport = over_horovod(timeout=self._timeout)
            assert isinstance(transport, BackendTransport)
            return transport
        if self._engine == "mpi":
            return MPITransport(timeout=self._timeout)
        init_process_group("nccl" if torch.cuda.is_available() else "gloo", self._timeout)
        return TorchTransport(timeout=self._timeout)

    def close(self) -> None:
        """Shut down; under Horovod, a rank that exits first fails the others' last call."""
        if self._engine == "horovod":
            sys.modules["horovod.torch"].barrier()
        elif dist.is_initialized():
            dist.destroy_process_group()


def interface_advice(engine: str, peer: str = "") -> str:
    """Say which interfaces there are, which one is chosen, and how to choose another.

    The suggested interface leads to rank 0 or to ``peer``. The peer is needed because on rank 0's
    node, ``MASTER_ADDR`` often resolves to the loopback address.
    """
    found = {
        entry.address: name
        for name, addresses in psutil.net_if_addrs().items()
        for entry in addresses
        if entry.family == socket.AF_INET and name != "lo"
    }
    listed = ", ".join(f"{name} ({address})" for address, name in found.items())
    chosen = ", ".join(f"{n}={os.environ[n]}" for n in INTERFACE_VARIABLES if n in os.environ)
    hosts = os.environ.get("MASTER_ADDR"), peer
    routes = (own_address_toward(host, socket.AF_INET) for host in hosts if host)
    suggested = next((found[address] for address in routes if address in found), "NAME")
    command = _COMMANDS.get(engine, "export GLOO_SOCKET_IFNAME={0} NCCL_SOCKET_IFNAME={0}")
    return (
        f"Interfaces here: {listed or 'see ip -br address'}. Chosen: {chosen or 'none'}.\n"
        f"Select the one that leads to the other nodes: {command.format(suggested)}\n"
        "If it is selected already, look for a firewall: ranks connect on arbitrary TCP ports."
    )
