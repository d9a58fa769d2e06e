"""A TCPStore for some ranks of a Horovod job, on the address by which they reach each other."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from ipaddress import ip_address
from typing import Any, NamedTuple

import psutil
import torch.distributed as dist

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.stores import LOOPBACK, machine, serve_store
from consensus_opt.transports.raise_on_all_ranks import gather_texts

CONNECT_SECONDS = 10.0
_INTERFACES = (
    "GLOO_SOCKET_IFNAME",
    "HOROVOD_GLOO_IFACE",
    "OMPI_MCA_btl_tcp_if_include",
    "NCCL_SOCKET_IFNAME",
)
"""``horovodrun`` sets the second with ``--gloo``, and the last two with ``--mpi``."""
_DIST: Any = dist


class Meeting(NamedTuple):
    """What :func:`meet` has found.

    Attributes:
        store: The store; None if this rank cannot reach it.
        host: The address of this rank.
        port: The port of the store.
        problem: Why some rank of the job has no store, the same on all; empty if all have theirs.
    """

    store: Any
    host: str
    port: int
    problem: str


def meet(world: BackendTransport, ranks: Sequence[int]) -> Meeting:
    """Connect to a store in the first of these ranks, which include this one.

    It is a collective call over ``world``, whose other ranks may connect to other stores.
    """
    name = os.environ.get("HOROVOD_HOSTNAME") or socket.gethostname()
    places = [each.split(" ", 1) for each in gather_texts(world, f"{name} {machine()}")]
    far = [places[rank][0] for rank in ranks if places[rank][1] != places[world.rank][1]]
    host = _own_address(far[0], name) if far else LOOPBACK
    problem = "" if host else "finds no address of its own that leads to the other nodes"
    wait = timedelta(seconds=CONNECT_SECONDS)
    store = serve_store(host or LOOPBACK, 0, wait) if world.rank == ranks[0] else None
    there, port = gather_texts(world, f"{host} {store.port if store else 0}")[ranks[0]].split(" ")
    if store is None and there:
        try:
            # A plain connection fails at once, where torch would retry and log each attempt.
            socket.create_connection((there, int(port)), CONNECT_SECONDS).close()
            store = _DIST.TCPStore(there, int(port), timeout=wait)
        except (OSError, RuntimeError) as error:
            problem = f"cannot reach rank {world.job_ranks[ranks[0]]} at {there}: {error}"
    return Meeting(store, host, int(port), first_problem(world, problem))


def first_problem(world: BackendTransport, problem: str) -> str:
    """Return the problem of the first rank that has one, with its number; collective."""
    found = enumerate(gather_texts(world, problem.partition("\n")[0]))
    return next((f"rank {world.job_ranks[rank]} {text}" for rank, text in found if text), "")


def _own_address(*hosts: str) -> str:
    """Return the address of the job's interface, or else of the route to one of these hosts."""
    found = (ip_address(each) for each in _addresses(hosts))
    return next((str(each) for each in found if not (each.is_loopback or each.is_link_local)), "")


def _addresses(hosts: Sequence[str]) -> Iterator[str]:
    interfaces = psutil.net_if_addrs()
    for variable in _INTERFACES:
        for each in interfaces.get(os.getenv(variable, "").split(",")[0], ()):
            if each.family in (socket.AF_INET, socket.AF_INET6):
                yield each.address
    for host in hosts:
        with suppress(OSError):
            family, *_, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(address)  # chooses a route, and sends nothing
                yield probe.getsockname()[0]
