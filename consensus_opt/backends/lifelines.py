"""Notices a rank that has ended, and a machine that has vanished, as a spot machine may.

Each rank keeps an idle TCP connection to one rank of every other machine, on which the kernels
exchange keepalive probes, whatever Python does. When it times out, the rank shuts down its sockets
to that machine and to the store, so that gloo, NCCL, Horovod and the stores fail as if a peer had
crashed. A timeout on those sockets themselves would also end a sender whose receiver is only late.

Under torch.distributed the ranks of a machine have lifelines to each other too. A lifeline that is
closed tells that its rank has ended, which matters only to a rank that waits for it in the store.

Until a lifeline is connected, the process's other connections to that machine stand in for it.
"""

import atexit
import json
import os
import socket
import sys
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple
from warnings import warn
from weakref import WeakKeyDictionary, WeakSet

import psutil
import torch.distributed as dist

from consensus_opt.backends import departures, launcher, process_groups, sockets, stores, threads
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.stores import CONNECT_SECONDS, LOOPBACK, machine, own_address, own_host
from consensus_opt.log import write
from consensus_opt.transports.raise_on_all_ranks import gather_texts

_DIST: Any = dist
PATIENCE = "CONSENSUS_OPT_PATIENCE"
_POLL_SECONDS = 0.5
_STUCK_POLLS = 4
"""A process group that still connects so many looks after a member's end will never be complete."""
_RUNNING: WeakKeyDictionary[Any, _Lifelines] = WeakKeyDictionary()
"""Those of the present job. They end with their key, such as torch's default group."""
_WATCHED_GROUPS: WeakSet[Any] = WeakSet()


class Machine(NamedTuple):
    """A machine, the place where one of its ranks listens, and all its addresses.

    Attributes:
        port: That of ``host``, for the other machines; 0 if they cannot reach this one.
        local_port: That of the loopback address, for the ranks of this machine; 0 if there is none.
    """

    identity: str
    name: str
    host: str
    port: int
    addresses: list[str]
    ranks: list[int]
    local_port: int = 0

    def __str__(self) -> str:
        if not self.ranks:
            return f"machine {self.host}"
        return f"machine {self.name} ({self.host}, rank {', '.join(map(str, self.ranks))})"


def patience() -> int:
    """Return the seconds of silence after which a machine counts as lost."""
    text = os.getenv(PATIENCE) or os.getenv(f"PYTHON_{PATIENCE}") or "45"
    if not (text.isdecimal() and 2 <= int(text) <= 86400):
        raise ValueError(f"{PATIENCE} is {text!r}; write 2 to 86400 whole seconds, such as 45")
    return int(text)


def watch_default_group() -> None:
    """Watch the ranks of torch's default group. They meet later, so this waits for none of them."""
    group = dist.group.WORLD
    if group is None or group in _WATCHED_GROUPS or group.size() == 1:
        return
    for earlier in _WATCHED_GROUPS:
        _RUNNING.pop(earlier, None)
    _WATCHED_GROUPS.add(group)
    hosts = os.getenv("MASTER_ADDR", ""), socket.gethostname()
    host = "" if group.size() == launcher.local_size() else own_address(*hosts)
    lifelines = _Lifelines(host, group.rank(), group=group)
    with suppress(RuntimeError), process_groups.fresh_store() as store:  # MPI's is a dummy
        roster = _Roster(store)
        lifelines.start(group, lambda: roster.texts, roster.port)
        roster.enter(group.rank(), group.size(), json.dumps(lifelines.own))


def watch(world: BackendTransport, is_mpi: bool) -> None:
    """Watch the machines of a job under Horovod or MPI; collective.

    The lifelines of an earlier call guard this one, and end after it.
    """
    host = own_host(world, range(world.size))
    if host == LOOPBACK:
        _RUNNING.pop(_Lifelines, None)
        return
    lifelines = _Lifelines(host, world.rank, ends_process=is_mpi)
    texts = gather_texts(world, json.dumps(lifelines.own))
    lifelines.start(_Lifelines, lambda: texts)


def lost() -> Machine | None:
    """Return the first machine of the job that has stopped answering."""
    return next((each for lifelines in list(_RUNNING.values()) for each in lifelines.lost), None)


def is_lost(address: str) -> bool:
    """Tell whether the machine with this address has stopped answering."""
    return any(address in each.lost_addresses for each in list(_RUNNING.values()))


@atexit.register
def _name_ended_machines() -> None:
    """Complete an uncaught error, which the script's own collective call may have raised."""
    for lifelines in list(_RUNNING.values()) if hasattr(sys, "last_value") else ():
        if any(not line.is_local for line in lifelines.lines):
            time.sleep(2 * _POLL_SECONDS)  # so that the thread looks once more
        for each in lifelines.ended:
            write(f"consensus_opt: The {each} had left the job before this rank ended.")


class _Roster:
    """Reads in a thread where all ranks listen, once each has written that to the store.

    Attributes:
        texts: Each rank's machine in JSON; empty until all are known.
        port: That of the store, or 0 if it is no ``TCPStore``.
    """

    def __init__(self, store: Any) -> None:
        self.texts: list[bytes] = []
        self._store = store
        self._keys: list[str] = []
        server = store._underlying_non_prefix_store
        self._host = server.host if isinstance(server, _DIST.TCPStore) else ""
        self.port: int = server.port if self._host else 0
        self._needs_client = bool(self._host)

    def enter(self, rank: int, size: int, text: str) -> None:
        """Write this rank's entry. A store may outlive a default group, so entries are numbered."""
        number = self._store.add(f"lifelines/groups/{rank}", 1)
        self._keys = [f"lifelines/{number}/{each}" for each in range(size)]
        self._store.set(self._keys[rank], text)
        threads.repeat(_Roster._read, self, _POLL_SECONDS, "consensus-opt roster")

    def _read(self) -> None:
        if self._store is None:
            return
        try:
            if self._needs_client:  # a wait of the training thread blocks the job's own client
                # A plain connection fails at once, where torch would retry and log each attempt.
                socket.create_connection((self._host, self.port), CONNECT_SECONDS).close()
                self._store = self._store.clone()
                self._needs_client = False
            if self._store.check(self._keys):
                self.texts = self._store.multi_get(self._keys)
                self._store = None
        except OSError:  # the link may only stall
            return
        except RuntimeError:  # the store has ended with its rank
            self._store = None


@dataclass(eq=False)
class _Line:
    """The lifeline to one rank.

    Attributes:
        connection: It is None between two attempts to connect.
        problem: The error of the latest attempt.
    """

    rank: int
    machine: Machine
    is_local: bool
    connection: socket.socket | None = None
    is_connected: bool = False
    problem: OSError | None = None

    def connect(self, patience: int) -> None:
        """Begin an attempt, without waiting for its outcome."""
        other = self.machine
        place = (LOOPBACK, other.local_port) if self.is_local else (other.host, other.port)
        try:
            self.connection = socket.socket(socket.AF_INET6 if ":" in place[0] else socket.AF_INET)
            self.connection.setblocking(False)
            if not self.is_local:
                sockets.end_on_silence(self.connection, patience)
            with suppress(BlockingIOError):
                self.connection.connect(place)
        except OSError as error:
            self.close(error)

    def look(self) -> None:
        """Close the connection if it has failed, and keep the reason."""
        if self.connection is None:
            return
        if not self.is_connected:
            with suppress(OSError):
                self.is_connected = bool(self.connection.getpeername())
        try:
            self.connection.recv(1)
        except BlockingIOError:
            return
        except OSError as error:
            self.close(error)
        else:
            self.close(ConnectionResetError())

    @property
    def has_ended(self) -> bool:
        """Whether the rank has ended, or a new machine has its address."""
        is_refused_here = self.is_local and isinstance(self.problem, ConnectionRefusedError)
        return is_refused_here or isinstance(self.problem, ConnectionResetError)

    @property
    def is_lost(self) -> bool:
        return self.is_connected and self.connection is None and not self.has_ended

    def close(self, problem: OSError | None = None) -> None:
        if self.connection is not None:
            self.connection.close()
        self.connection = None
        self.problem = problem and problem.with_traceback(None)


class _Lifelines:
    """The connections of this ``rank`` to the others; other machines reach it at ``host``.

    ``group`` is torch's default group, in a job that has one. MPI would wait on after a shutdown of
    its sockets. So there a loss ``ends_process``.
    """

    def __init__(
        self, host: str, rank: int = 0, group: Any = None, ends_process: bool = False
    ) -> None:
        self.lines: list[_Line] = []
        self.ended: list[Machine] = []
        self.lost: list[Machine] = []
        self.lost_addresses: set[str] = set()
        self._rank = rank
        self._group = None if group is None else weakref.ref(group)
        self._ends_process = ends_process
        self._patience = patience()
        self._training_thread = threading.get_ident()
        self._gone: set[int] = set()
        self._read_all: Callable[[], list[Any]] | None = None
        self._store_port = 0
        self._stuck_polls = 0
        self._has_warned = False
        self._connecting_since = time.monotonic()
        self._next_inspection = self._connecting_since + 1
        self._listeners: dict[str, socket.socket] = {}
        weakref.finalize(self, _close, self._listeners, self.lines).atexit = False
        port = self._listen(host) if host else 0
        local_port = 0 if group is None else self._listen(LOOPBACK)
        addresses = [each.address for found in psutil.net_if_addrs().values() for each in found]
        self.own = Machine(machine(), socket.gethostname(), host, port, addresses, [], local_port)

    def _listen(self, host: str) -> int:
        """Return a new port. Nothing accepts its connections, so they take no descriptors."""
        self._listeners[host] = stores.listen(host, 0)
        port: int = self._listeners[host].getsockname()[1]
        return port

    def start(self, key: object, read_all: Callable[[], list[Any]], store_port: int = 0) -> None:
        """Watch in a thread; ``read_all`` returns each rank's machine in JSON, once it can."""
        self._read_all = read_all
        self._store_port = store_port
        _RUNNING[key] = self
        name = "consensus-opt lifelines"
        threads.repeat(_Lifelines._poll, self, _POLL_SECONDS, name, outlasts_exit=True)

    def _poll(self) -> None:
        if self._read_all is not None and (texts := self._read_all()):
            self._read_all = None
            self._connect([Machine(*json.loads(text)) for text in texts])
        for line in self.lines:
            line.look()
        self._note_ended([line for line in self.lines if line.has_ended])
        self._give_up([line.machine for line in self.lines if line.is_lost])
        if time.monotonic() >= self._next_inspection and not self.lost:
            waited = time.monotonic() - self._connecting_since
            self._next_inspection = time.monotonic() + min(1 + waited / 20, CONNECT_SECONDS)
            self._inspect_store(waited)
            self._inspect_unconnected(waited)
        self._end_wait_for_new_group()

    # ------------------------------------------------------------------ connecting

    def _connect(self, of_ranks: list[Machine]) -> None:
        """Begin all lifelines. Each rank of a machine gets its share of those that lead there."""
        machines: dict[str, list[int]] = defaultdict(list)
        for rank, each in enumerate(of_ranks):
            machines[each.identity].append(rank)
        for rank in machines.pop(self.own.identity, ()):
            other = of_ranks[rank]._replace(ranks=[rank])
            # The clones of a virtual machine may share its identity.
            is_here = other.host in ("", *self.own.addresses)
            if rank != self._rank and other.local_port and is_here:
                self.lines.append(_Line(rank, other, is_local=True))
        for ranks in machines.values():
            rank = ranks[self._rank % len(ranks)]
            if of_ranks[rank].port:
                self.lines.append(_Line(rank, of_ranks[rank]._replace(ranks=ranks), is_local=False))
        if not machines and self.own.port:
            self._listeners.pop(self.own.host).close()
        for line in self.lines:
            line.connect(self._patience)
        self._connecting_since = time.monotonic()
        self._next_inspection = self._connecting_since + 1
        if self._group is not None and (group := self._group()) is not None:
            departures.GONE[group] = self._gone

    def _inspect_store(self, waited: float) -> None:
        """Until all ranks are known, watch the machines at the ends of the store's connections."""
        if self._read_all is None or not self._store_port:
            return
        silences = self._probe(lambda each: self._store_port in (each.own_port, each.peer_port))
        if waited > sockets.longest_silence(self._patience):
            silent = [address for address, found in silences.items() if all(found)]
            self._give_up([Machine("", each, each, 0, [each], []) for each in silent])

    def _inspect_unconnected(self, waited: float) -> None:
        """Try the missing lifelines again, and judge their machines by the other connections.

        A lifeline that fails proves nothing by itself, because a firewall may be in its way.
        """
        lines = [line for line in self.lines if not line.is_connected]
        if not lines:
            return
        addresses = self._addresses_of(line.machine for line in lines)
        silences = self._probe(lambda each: each.peer_address in addresses)
        limit = sockets.longest_silence(self._patience)
        for line in lines:
            found = [each for address in line.machine.addresses for each in silences[address]]
            is_refused = isinstance(line.problem, ConnectionRefusedError)
            if is_refused and not found and line.machine.host in addresses:
                self._note_ended([line])
            elif found and all(found) and waited > limit:
                self._give_up([line.machine])
            elif line.connection is None:
                if not found and waited > 2 * limit:
                    self._warn_once(line)
                line.connect(self._patience)

    def _probe(self, is_wanted: Callable[[sockets.Connection], bool]) -> dict[str, list[bool]]:
        """Probe some connections to other machines; return by address whether each is silent."""
        silences = defaultdict(list)
        for each in filter(is_wanted, sockets.established()):
            if each.peer_address not in self.own.addresses:
                sockets.send_probes(each.duplicate, self._patience)
                is_silent = sockets.is_silent(each.duplicate, self._patience)
                silences[each.peer_address].append(is_silent)
        return silences

    def _warn_once(self, line: _Line) -> None:
        if not self._has_warned:
            self._has_warned = True
            warn(
                f"only the timeout would notice a loss of the {line.machine}: {line.problem}",
                stacklevel=1,
            )

    # ------------------------------------------------------------------ ends and losses

    def _note_ended(self, lines: list[_Line]) -> None:
        for line in lines:
            line.close()
            self.lines.remove(line)
            self._gone.add(line.rank)
        machines = [line.machine for line in lines if not line.is_local]
        self.ended += machines
        addresses = self._addresses_of(machines)
        if addresses:  # a new machine resets these connections too; no last message is lost
            self._probe(lambda each: each.peer_address in addresses)

    def _give_up(self, machines: list[Machine]) -> None:
        if not machines:
            return
        self.lost += machines
        self.lost_addresses |= self._addresses_of(machines)
        for each in machines:
            self._gone.update(each.ranks)
            write(
                f"consensus_opt: The {each} is lost: it has not answered for {self._patience} s. "
                f"This rank gives up, so that its launcher can restart the job. {PATIENCE} sets "
                "that time."
            )
        if self._ends_process:
            os._exit(1)
        for line in [line for line in self.lines if line.machine in machines]:
            line.close()
            self.lines.remove(line)
        for connection in sockets.established():
            if connection.peer_address in self.lost_addresses:
                sockets.shut_down(connection.duplicate)
        self._leave_store()

    def _end_wait_for_new_group(self) -> None:
        """End a wait in torch's ``new_group`` for a rank that has left."""
        has_cause = self._gone and self._store_port and self._is_of_default_group()
        gone = departures.awaited_by(self._training_thread) if has_cause else []
        self._stuck_polls = self._stuck_polls + 1 if gone else 0
        if self._stuck_polls == _STUCK_POLLS:
            write(f"consensus_opt: PeerError: {departures.describe(gone)}")
        if self._stuck_polls >= _STUCK_POLLS:
            self._leave_store()

    def _leave_store(self) -> None:
        """Close this process's connections to the store, which is the only way to end a wait."""
        if self._is_of_default_group():  # a later one may have a store on the same port
            for connection in sockets.established():
                if connection.peer_port == self._store_port:
                    sockets.shut_down(connection.duplicate)

    def _is_of_default_group(self) -> bool:
        world = dist.group.WORLD
        return world is not None and self._group is not None and self._group() is world

    def _addresses_of(self, machines: Iterable[Machine]) -> set[str]:
        """Return the addresses of these machines that this one does not have too."""
        return {each for other in machines for each in other.addresses} - {*self.own.addresses}


def _close(listeners: dict[str, socket.socket], lines: list[_Line]) -> None:
    for listener in listeners.values():
        listener.close()
    for line in lines:
        line.close()
