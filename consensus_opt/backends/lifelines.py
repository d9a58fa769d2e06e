"""Notices a machine that has vanished without closing its connections, as a spot machine may.

Each rank keeps an idle TCP connection to every other machine, on which the kernels exchange
keepalive probes, whatever Python does. When it times out, the rank shuts down all its sockets to
that machine, so that gloo, NCCL, Horovod and the stores fail as if a peer had crashed. A timeout
on those sockets themselves would also end a sender whose receiver is only late.
"""

import atexit
import json
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple
from warnings import warn
from weakref import WeakKeyDictionary, WeakSet

import psutil
import torch.distributed as dist

from consensus_opt.backends import launcher, process_groups, stores, threads
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.stores import CONNECT_SECONDS, LOOPBACK, machine, own_address, own_host
from consensus_opt.log import write
from consensus_opt.transports.raise_on_all_ranks import gather_texts

PATIENCE = "CONSENSUS_OPT_PATIENCE"
_RUNNING: WeakKeyDictionary[Any, _Lifelines] = WeakKeyDictionary()
"""Those of the present job. They end with their key, such as torch's default group."""
_WATCHED_GROUPS: WeakSet[Any] = WeakSet()


class Machine(NamedTuple):
    """A machine, the place where its first rank listens, and all its addresses."""

    identity: str
    name: str
    host: str
    port: int
    addresses: list[str]
    ranks: list[int]

    def __str__(self) -> str:
        return f"machine {self.name} ({self.host}, rank {', '.join(map(str, self.ranks))})"


def patience() -> int:
    """Return the seconds of silence after which a machine counts as lost."""
    text = os.getenv(PATIENCE) or os.getenv(f"PYTHON_{PATIENCE}") or "45"
    if not (text.isdecimal() and 2 <= int(text) <= 86400):
        raise ValueError(f"{PATIENCE} is {text!r}; write 2 to 86400 whole seconds, such as 45")
    return int(text)


def watch_default_group() -> None:
    """Watch the machines of torch's default group. The ranks meet later, so this never waits."""
    group = dist.group.WORLD
    if group is None or group in _WATCHED_GROUPS or group.size() in (1, launcher.local_size()):
        return
    _WATCHED_GROUPS.add(group)
    lifelines = _Lifelines(own_address(os.getenv("MASTER_ADDR", ""), socket.gethostname()))
    keys = [f"lifelines/{rank}" for rank in range(group.size())]
    with suppress(RuntimeError), process_groups.fresh_store() as store:  # MPI's is a dummy
        store.set(keys[group.rank()], json.dumps(lifelines.own))
        lifelines.start(group, lambda: store.multi_get(keys) if store.check(keys) else [])


def watch(world: BackendTransport, is_mpi: bool) -> None:
    """Watch the machines of a job under Horovod or MPI; collective."""
    _RUNNING.clear()
    if (host := own_host(world, range(world.size))) != LOOPBACK:
        lifelines = _Lifelines(host, ends_process=is_mpi)
        texts = gather_texts(world, json.dumps(lifelines.own))
        lifelines.start(_Lifelines, lambda: texts)


def lost() -> Machine | None:
    """Return the first machine of the job that has stopped answering."""
    return next((each for lifelines in _RUNNING.values() for each in lifelines.lost), None)


@atexit.register
def _name_ended_machines() -> None:
    """Complete an uncaught error, which the script's own collective call may have raised."""
    for lifelines in list(_RUNNING.values()) if hasattr(sys, "last_value") else ():
        time.sleep(bool(lifelines.lines))  # so that the thread looks once more
        for each in lifelines.ended:
            write(f"consensus_opt: The {each} had left the job before this rank ended.")


class _Lifelines:
    """This rank's connections to the other machines, which reach it at ``host``.

    MPI would wait on after a shutdown of its sockets. So there a loss ``ends_process``.
    """

    def __init__(self, host: str, ends_process: bool = False) -> None:
        self.lines: dict[socket.socket, Machine] = {}
        self.ended: list[Machine] = []
        self.lost: list[Machine] = []
        self._patience = patience()
        self._ends_process = ends_process
        port = 0
        if host:  # nothing accepts the connections: the kernel keeps them in its backlog
            self._listener = stores.listen(host, 0)
            self._listener.listen(socket.SOMAXCONN)
            port = self._listener.getsockname()[1]
        addresses = [each.address for found in psutil.net_if_addrs().values() for each in found]
        self.own = Machine(machine(), socket.gethostname(), host, port, addresses, [])

    def start(self, key: object, read_all: Callable[[], list[Any]]) -> None:
        """Watch in a thread, as soon as ``read_all`` returns each rank's machine in JSON."""
        self._read_all = read_all
        _RUNNING.clear()
        _RUNNING[key] = self
        threads.repeat(_Lifelines._poll, self, 0.5, "consensus-opt lifelines")

    def _poll(self) -> None:
        with suppress(RuntimeError):  # the store has ended with its rank
            if texts := self._read_all():
                self._read_all = list
                self._connect([Machine(*json.loads(text)) for text in texts])
                if not self.lines and self in _RUNNING.values():  # the job has one machine
                    _RUNNING.clear()
        for line in list(self.lines):
            try:
                with suppress(ConnectionResetError):
                    line.recv(1)
            except BlockingIOError:
                continue
            except OSError:
                self._give_up(self.lines.pop(line))
            else:  # the rank has ended, or a new machine has its address
                self.ended.append(self.lines.pop(line))
                for each in self._sockets_to(self.ended[-1]):
                    _send_probes(each)  # a new machine resets these too; no last message is lost
            line.close()

    def _connect(self, of_ranks: list[Machine]) -> None:
        others: dict[str, Machine] = {}
        for rank, each in enumerate(of_ranks):
            if each.port and each.identity != self.own.identity:
                others.setdefault(each.identity, each).ranks.append(rank)
        for other in others.values():
            try:
                line = socket.create_connection((other.host, other.port), CONNECT_SECONDS)
            except OSError as error:
                warn(f"only the timeout would notice a loss of the {other}: {error}", stacklevel=1)
                continue
            _send_probes(line)
            line.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * self._patience)
            line.setblocking(False)
            self.lines[line] = other

    def _give_up(self, other: Machine) -> None:
        self.lost.append(other)
        write(
            f"consensus_opt: The {other} is lost: it has not answered for {self._patience} s. This "
            f"rank gives up, so that its launcher can restart the job. {PATIENCE} sets that time."
        )
        if self._ends_process:
            os._exit(1)
        for each in self._sockets_to(other):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _sockets_to(self, other: Machine) -> Iterator[socket.socket]:
        """Yield a duplicate of each socket that connects this process to that machine."""
        addresses = set(other.addresses).difference(self.own.addresses)
        for each in psutil.Process().net_connections("tcp"):
            with suppress(OSError), socket.fromfd(each.fd, each.family, each.type) as duplicate:
                if duplicate.getpeername()[0].removeprefix("::ffff:") in addresses:
                    yield duplicate


def _send_probes(connection: socket.socket) -> None:
    """Let the kernel send one in each idle second, and miss as many as Linux allows."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 127)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
