"""Hosts a TCPStore on one address. Left to itself, torch listens on all interfaces."""

from __future__ import annotations

import socket
from datetime import timedelta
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


def machine() -> str:
    """Identify the loopback interface: containers may share a host name, or the kernel."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()
        return boot + str(Path("/proc/self/ns/net").readlink())
    except OSError:
        return socket.gethostname()
