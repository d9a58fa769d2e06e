"""Hosts a TCPStore on one address. Left to itself, torch listens on all interfaces."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.process_groups import LOOPBACK as LOOPBACK
from consensus_opt.transports.raise_on_all_ranks import gather_texts

_DIST: Any = dist
CONNECT_SECONDS = 10.0
INTERFACE_VARIABLES = (
    "GLOO_SOCKET_IFNAME",
    "HOROVOD_GLOO_IFACE",
    "OMPI_MCA_btl_tcp_if_include",
    "NCCL_SOCKET_IFNAME",
)
"""``horovodrun`` sets the second with ``--gloo``, and the last two with ``--mpi``."""


def serve_store(host: str, port: int, timeout: timedelta, is_shared: bool = False) -> Any:
    """Host a store that listens only on this address; port 0 chooses a free one.

    If it ``is_shared``, a later ``init_process_group`` on this port uses the same server.
    """
    family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    listener = socket.create_server(address, family=family)
    host, port = listener.getsockname()[:2]
    options = {"is_master": True, "wait_for_workers": False, "timeout": timeout}
    options["multi_tenant"] = is_shared
    return _DIST.TCPStore(host, port, master_listen_fd=listener.detach(), **options)


class Meeting(NamedTuple):
    """What :func:`share_store` has found; ``host`` is the address of this rank.

    ``store`` is None if this rank cannot reach it. ``problem`` says why some rank of the job has no
    store. It is the same on all ranks, and empty if all have theirs.
    """

    store: Any
    host: str
    port: int
    problem: str


def share_store(
    world: BackendTransport, ranks: Sequence[int], host: str, seconds: float
) -> Meeting:
    """Connect to a store in the first of these ranks. They include this one, which is at ``host``.

    It is a collective call over ``world``, whose other ranks may connect to other stores.
    """
    store, wait = None, timedelta(seconds=seconds)
    problem = "" if host else "finds no address of its own that leads to the other nodes"
    if host and world.rank == ranks[0]:
        try:
            store = serve_store(host, 0, wait)
        except (OSError, RuntimeError) as error:
            problem = f"cannot listen on {host}: {error}"
    there, port = gather_texts(world, f"{host} {store.port if store else 0}")[ranks[0]].split(" ")
    if store is None and int(port):
        try:
            # A plain connection fails at once, where torch would retry and log each attempt.
            socket.create_connection((there, int(port)), seconds).close()
            store = _DIST.TCPStore(there, int(port), timeout=wait)
        except (OSError, RuntimeError) as error:
            problem = f"cannot reach rank {world.job_ranks[ranks[0]]} at {there}: {error}"
    return Meeting(store, host, int(port), all_problems(world, problem))


def meet(world: BackendTransport, ranks: Sequence[int]) -> Meeting:
    """Call :func:`share_store` in a Horovod job, with the address by which these ranks meet."""
    name = os.environ.get("HOROVOD_HOSTNAME") or socket.gethostname()
    places = [each.split(" ", 1) for each in gather_texts(world, f"{name} {machine()}")]
    far = [places[rank][0] for rank in ranks if places[rank][1] != places[world.rank][1]]
    host = _own_address(far[0], name) if far else LOOPBACK
    return share_store(world, ranks, host, CONNECT_SECONDS)


def _own_address(*hosts: str) -> str:
    """Return the address of the job's interface, or else of the route to one of these hosts."""
    found = (ip_address(each) for each in _addresses(hosts))
    return next((str(each) for each in found if not (each.is_loopback or each.is_link_local)), "")


def _addresses(hosts: Sequence[str]) -> Iterator[str]:
    import psutil  # it comes with Horovod

    interfaces = psutil.net_if_addrs()
    for variable in INTERFACE_VARIABLES:
        for each in interfaces.get(os.getenv(variable, "").split(",")[0], ()):
            if each.family in (socket.AF_INET, socket.AF_INET6):
                yield each.address
    yield from filter(None, map(own_address_toward, hosts))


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
