"""A TCPStore for some ranks of a Horovod job, on the address by which they reach each other."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from ipaddress import ip_address

import psutil

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.stores import (
    INTERFACE_VARIABLES,
    LOOPBACK,
    Meeting,
    machine,
    own_address_toward,
    share_store,
)
from consensus_opt.transports.raise_on_all_ranks import gather_texts

CONNECT_SECONDS = 10.0


def meet(world: BackendTransport, ranks: Sequence[int]) -> Meeting:
    """Connect to a store in the first of these ranks, which include this one.

    It is a collective call over ``world``, whose other ranks may connect to other stores.
    """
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
    interfaces = psutil.net_if_addrs()
    for variable in INTERFACE_VARIABLES:
        for each in interfaces.get(os.getenv(variable, "").split(",")[0], ()):
            if each.family in (socket.AF_INET, socket.AF_INET6):
                yield each.address
    yield from filter(None, map(own_address_toward, hosts))
