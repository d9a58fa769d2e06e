"""Hosts a TCPStore on one address. Left to itself, torch listens on all interfaces."""

from __future__ import annotations

import socket
from contextlib import suppress
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import torch.distributed as dist

_DIST: Any = dist
LOOPBACK = "127.0.0.1"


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


def to_listen_on(host: str, is_one_node: bool) -> str:
    """Return this node's one address at which the ranks of a job look for ``host``.

    It is empty if this node cannot know it: behind a NAT, or if its own name resolves to the
    loopback here, as on Debian, and to another address on the other nodes.
    """
    with suppress(OSError):
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        family, *_, place = min(found, key=lambda each: each[0] != socket.AF_INET)
        address = str(place[0])
        with socket.socket(family) as probe:
            probe.bind(place)  # raises for an address of another device
        if is_one_node or host in (address, "localhost") or not ip_address(address).is_loopback:
            return address
    return ""


def machine() -> str:
    """Identify the loopback interface: containers may share a host name, or the kernel."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
        return boot + str(Path("/proc/self/ns/net").readlink())
    except OSError:
        return socket.gethostname()
