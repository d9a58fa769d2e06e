"""This node's network interfaces, and which one to select if ranks cannot connect."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress

from consensus_opt.backends.stores import INTERFACE_VARIABLES, own_address_toward

_COMMANDS = {
    "horovod": "horovodrun --network-interface {0}",
    "mpi": "mpirun --mca btl_tcp_if_include {0}",
}
_SIOCGIFADDR = 0x8915


def advice(engine: str, peer: str = "") -> str:
    """Say which interfaces there are, which one is chosen, and how to choose another.

    The suggested one leads to rank 0 or to ``peer``: on rank 0's node, ``MASTER_ADDR`` often
    resolves to the loopback address.
    """
    found, hosts = _addresses(), (os.environ.get("MASTER_ADDR"), peer)
    listed = ", ".join(f"{name} ({address})" for address, name in found.items())
    chosen = ", ".join(f"{n}={os.environ[n]}" for n in INTERFACE_VARIABLES if n in os.environ)
    routes = (own_address_toward(host, socket.AF_INET) for host in hosts if host)
    suggested = next((found[address] for address in routes if address in found), "NAME")
    command = _COMMANDS.get(engine, "export GLOO_SOCKET_IFNAME={0} NCCL_SOCKET_IFNAME={0}")
    return (
        f"Interfaces here: {listed or 'see ip -br address'}. Chosen: {chosen or 'none'}.\n"
        f"Select the one that leads to the other nodes: {command.format(suggested)}\n"
        "If it is selected already, look for a firewall: ranks connect on arbitrary TCP ports."
    )


def _addresses() -> dict[str, str]:
    """Return the names of the interfaces by their IPv4 addresses, without the loopback."""
    found: dict[str, str] = {}
    if sys.platform == "linux":
        from fcntl import ioctl

        for _, name in socket.if_nameindex():
            with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
                answer = ioctl(probe, _SIOCGIFADDR, name.encode().ljust(256, b"\0"))
                found[socket.inet_ntoa(answer[20:24])] = name
    return {address: name for address, name in found.items() if name != "lo"}
