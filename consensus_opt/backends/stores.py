"""Hosts a TCPStore on one address. Left to itself, torch listens on all interfaces."""

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch.distributed as dist

from consensus_opt.backends import process_groups, sockets
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.process_groups import LOOPBACK as LOOPBACK
from consensus_opt.transports.raise_on_all_ranks import gather_texts

_DIST: Any = dist
CONNECT_SECONDS = 10.0
_NCCL_INTERFACES = "NCCL_SOCKET_IFNAME"
INTERFACE_VARIABLES = (
    "GLOO_SOCKET_IFNAME",
    "HOROVOD_GLOO_IFACE",
    "OMPI_MCA_btl_tcp_if_include",
    _NCCL_INTERFACES,
)
"""``horovodrun`` sets the second with ``--gloo``, and the last two with ``--mpi``."""
_FAMILIES = {"AF_INET": socket.AF_INET, "AF_INET6": socket.AF_INET6}


def listen(host: str, port: int) -> socket.socket:
    """Return a socket that listens only on this address; port 0 chooses a free one."""
    family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    return socket.create_server(address, family=family, backlog=sockets.BACKLOG)


def serve_store(host: str, port: int, timeout: timedelta, is_shared: bool = False) -> Any:
    """Host a store that listens only on this address; port 0 chooses a free one.

    If it ``is_shared``, a later ``init_process_group`` on this port uses the same server.
    """
    listener = listen(host, port)
    host, port = listener.getsockname()[:2]
    options = {"is_master": True, "wait_for_workers": False, "timeout": timeout}
    options["multi_tenant"] = is_shared
    return _DIST.TCPStore(host, port, master_listen_fd=listener.detach(), **options)


class Meeting(NamedTuple):
    """The result of :func:`share_store`.

    Attributes:
        store: The store, or None if this rank cannot reach it.
        host: The address of this rank.
        port: The port of the store, or 0 if it could not be hosted.
        problem: Why some rank of the job has no store. It is the same on all ranks, and empty if
            all have theirs.
    """

    store: Any
    host: str
    port: int
    problem: str


def share_store(
    world: BackendTransport, ranks: Sequence[int], host: str, seconds: float
) -> Meeting:
    """Host a store on the first of ``ranks``, and connect the others to it.

    This rank is one of ``ranks``, and has the address ``host``. The call is collective over
    ``world``, whose other ranks may connect to other stores.
    """
    store = None
    wait = timedelta(seconds=seconds)
    problem = "" if host else "finds no address of its own that leads to the other nodes"
    if host and world.rank == ranks[0]:
        try:
            store = serve_store(host, 0, wait)
        except (OSError, RuntimeError) as error:
            problem = f"cannot listen on {host}: {error}"
    own_port = store.port if store else 0
    addresses = gather_texts(world, f"{host} {own_port}")
    there, port = addresses[ranks[0]].split(" ")
    if store is None and int(port):
        try:
            # A plain connection fails at once, where torch would retry and log each attempt.
            socket.create_connection((there, int(port)), seconds).close()
            store = _DIST.TCPStore(there, int(port), timeout=wait)
        except (OSError, RuntimeError) as error:
            problem = f"cannot reach rank {world.job_ranks[ranks[0]]} at {there}: {error}"
    problems = all_problems(world, problem)
    return Meeting(store, host, int(port), problems)


def try_gloo(
    world: BackendTransport, ranks: Sequence[int], store: Any, host: str | None, seconds: float
) -> str:
    """Connect a gloo group with a short timeout, and close it; return :func:`all_problems`."""
    problems = _try_gloo_once(world, ranks, _DIST.PrefixStore("trial", store), host, seconds)
    if problems and host is not None:  # the link may have stalled, as in meet()
        store = _DIST.PrefixStore("second trial", store)
        return _try_gloo_once(world, ranks, store, host, seconds)
    return problems


def _try_gloo_once(
    world: BackendTransport, ranks: Sequence[int], store: Any, host: str | None, seconds: float
) -> str:
    place = store, ranks.index(world.rank), len(ranks)
    try:
        group = process_groups.detached(place, seconds, host)
    except (RuntimeError, OSError, ValueError) as error:
        return all_problems(world, f"fails in gloo: {error}")
    try:
        return all_problems(world, "")
    finally:
        process_groups.release(group, os.getpid())


def meet(world: BackendTransport, ranks: Sequence[int]) -> Meeting:
    """Call :func:`share_store` in a Horovod job, with the address by which these ranks meet.

    A failure may be due to a stall of the link. That is over once the ranks have told each other of
    their problems, so they try a second time.
    """
    host = own_host(world, ranks)
    meeting = share_store(world, ranks, host, CONNECT_SECONDS)
    return share_store(world, ranks, host, CONNECT_SECONDS) if meeting.problem else meeting


def own_host(world: BackendTransport, ranks: Sequence[int]) -> str:
    """Return the address at which these ranks reach this one, if there is one; collective."""
    name = os.environ.get("HOROVOD_HOSTNAME") or socket.gethostname()
    places = gather_texts(world, f"{name} {machine()}")
    names, machines = zip(*(each.split(" ", 1) for each in places), strict=True)
    other_hosts = [names[rank] for rank in ranks if machines[rank] != machines[world.rank]]
    master = os.environ.get("MASTER_ADDR", name)
    return own_address(other_hosts[0], name, master) if other_hosts else LOOPBACK


def own_address(*hosts: str) -> str:
    """Return the address of the job's interface, or else of the route to one of these hosts."""
    for address in map(ip_address, _addresses(hosts)):
        if not (address.is_loopback or address.is_link_local):
            return str(address)
    return ""


def _addresses(hosts: Sequence[str]) -> Iterator[str]:
    interfaces = psutil.net_if_addrs()
    for variable in INTERFACE_VARIABLES:
        text = os.getenv(variable, "")
        if variable == _NCCL_INTERFACES:
            yield from _addresses_of_nccl(text)
            continue
        for each in interfaces.get(text.split(",")[0], ()):
            if each.family in _FAMILIES.values():
                yield each.address
    yield from filter(None, map(own_address_toward, hosts))


def _addresses_of_nccl(text: str) -> Iterator[str]:
    """Yield the addresses that a value of ``NCCL_SOCKET_IFNAME`` selects, in NCCL's order.

    The value lists beginnings of names, or after "=" whole names. A "^" before all that excludes
    them. NCCL goes by the system's order, in which IPv4 comes first, and not by that of the list.
    """
    if len(text) < 2:  # NCCL ignores such a value
        return
    is_excluding = text.startswith("^")
    text = text.removeprefix("^")
    is_exact = text.startswith("=")
    entries = (each.partition(":")[0] for each in text.removeprefix("=").split(","))
    listed = tuple(filter(None, entries))

    def is_selected(name: str) -> bool:
        is_listed = name in listed if is_exact else name.startswith(listed)
        return (is_listed or not listed) != is_excluding

    running = {name for name, status in psutil.net_if_stats().items() if status.isup}
    interfaces = psutil.net_if_addrs()
    names = [name for name in interfaces if name in running and is_selected(name)]
    forced = _FAMILIES.get(os.getenv("NCCL_SOCKET_FAMILY", ""))
    for family in [forced] if forced else _FAMILIES.values():
        for name in names:
            yield from (each.address for each in interfaces[name] if each.family == family)


def all_problems(world: BackendTransport, problem: str) -> str:
    """Return each problem that a rank has, with the number of one such rank; collective."""
    texts = gather_texts(world, problem.partition("\n")[0])
    found = (text for text in dict.fromkeys(texts) if text)
    return "; ".join(f"rank {world.job_ranks[texts.index(text)]} {text}" for text in found)


def own_address_toward(host: str, family: int = socket.AF_UNSPEC) -> str:
    """Return the address from which this node reaches a host; empty without a route."""
    with suppress(OSError):
        family, *_, address = socket.getaddrinfo(host, 9, family, socket.SOCK_DGRAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)  # chooses a route, and sends nothing
            return str(probe.getsockname()[0])
    return ""


def to_listen_on(host: str, is_one_node: bool) -> str:
    """Return this node's one address at which the ranks of a job look for ``host``.

    It is empty if this node cannot know it. That is so behind a NAT. It is also so if there may be
    other nodes and ``host`` is a name or a loopback address: they may resolve the name to another
    address, and the first pod of a job is often given "localhost" in place of its address.
    """
    with suppress(OSError):
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        family, *_, place = min(found, key=lambda each: each[0] != socket.AF_INET)
        address = str(place[0])
        with socket.socket(family) as probe:
            probe.bind(place)  # raises for an address of another device
        if is_one_node or (host == address and not ip_address(address).is_loopback):
            return address
    return ""


def machine() -> str:
    """Identify the loopback interface: containers may share a host name, or the kernel."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
        return boot + str(Path("/proc/self/ns/net").readlink())
    except OSError:
        return socket.gethostname()
