"""What the kernel can tell and do about TCP connections, also about those of other libraries."""

import resource
import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

import psutil

BACKLOG = 2**16 - 1
"""The kernel lowers it to its own limit. ``socket.SOMAXCONN`` is only 128 in some builds."""
_MOST_PROBES = 127
"""Linux allows no more keepalive probes to go unanswered."""
_TCP_INFO = struct.Struct("2xBB48xII")
"""The retransmissions, the probes, and the milliseconds since the last data and the last ACK."""
_MOST_UNPROVEN = 512
_UNPROVEN_SHARE = 8
"""Connections that have proved nothing may have an eighth of the descriptors."""


class Connection(NamedTuple):
    """An established connection of this process, with a duplicate of its socket."""

    duplicate: socket.socket
    own_port: int
    peer_address: str
    peer_port: int


def established() -> Iterator[Connection]:
    """Yield the TCP connections of this process; each duplicate is closed before the next."""
    for each in psutil.Process().net_connections("tcp"):
        if each.status != psutil.CONN_ESTABLISHED:
            continue
        with suppress(OSError), socket.fromfd(each.fd, each.family, each.type) as duplicate:
            address, port, *_ = duplicate.getpeername()
            own_port = duplicate.getsockname()[1]
            yield Connection(duplicate, own_port, address.removeprefix("::ffff:"), port)


def shut_down(connection: socket.socket) -> None:
    """End a connection, and every call that waits on it; from any thread."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def longest_silence(patience: int) -> int:
    """Return the seconds between two answered probes, if the link stalls for ``patience``."""
    return patience + 2 * _probe_interval(patience)


def send_probes(connection: socket.socket, patience: int) -> None:
    """Let the kernel probe an idle connection. It outlasts a stall of ``patience`` seconds."""
    interval = _probe_interval(patience)
    with suppress(OSError):  # its owner has closed it
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, interval)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _MOST_PROBES)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def end_on_silence(connection: socket.socket, patience: int) -> None:
    """Let a connection fail once the other kernel has been silent for longer than ``patience``.

    It is not for a sender of much data, which would also fail if its receiver is only late.
    """
    send_probes(connection, patience)
    milliseconds = 1000 * longest_silence(patience)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)


def is_silent(connection: socket.socket, patience: int) -> bool:
    """Tell whether the other kernel has left probes or data unanswered beyond ``patience``."""
    with suppress(OSError, struct.error):
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        retransmissions, probes, since_data, since_ack = _TCP_INFO.unpack(info)
        # The pauses between retransmissions double, so data may wait twice as long as a stall.
        limit = longest_silence(patience) * (2 if retransmissions else 1)
        return bool(retransmissions + probes > 1 and min(since_data, since_ack) > 1000 * limit)
    return False


def _probe_interval(patience: int) -> int:
    return 1 + patience // 100


class Unproven:
    """Limits the connections of a server that have not proved its secret yet.

    When all places are taken, the oldest connection has to go, once it has had ``seconds`` for its
    proof. Newer ones wait in the kernel's backlog until then, where they take no descriptor.
    """

    def __init__(self, seconds: float) -> None:
        descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._places = min(descriptors // _UNPROVEN_SHARE, _MOST_UNPROVEN)
        self._seconds = seconds
        self._deadlines: dict[socket.socket, float] = {}
        self._changed = threading.Condition()

    def add(self, connection: socket.socket) -> None:
        """Wait for a place, and give it to a connection that was just accepted."""
        with self._changed:
            while len(self._deadlines) >= self._places:
                oldest, deadline = next(iter(self._deadlines.items()))
                if not self._changed.wait(deadline - time.monotonic()):
                    self._evict(oldest)
            self._deadlines[connection] = time.monotonic() + self._seconds

    def remove(self, connection: socket.socket) -> None:
        """Free a connection's place, after its proof or before it is closed."""
        with self._changed:
            self._deadlines.pop(connection, None)
            self._changed.notify_all()

    def _evict(self, connection: socket.socket) -> None:
        if self._deadlines.pop(connection, None) is not None:
            shut_down(connection)
