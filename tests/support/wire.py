"""Counts the bytes that reach this process over TCP, whichever library has sent them."""

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from unittest import mock

import torch.distributed as dist

_BYTES_RECEIVED = 128
"""The offset of ``tcpi_bytes_received`` in Linux's ``struct tcp_info``."""
_CLOSE = socket.socket.close


class Wire:
    """Sums the counters of this process's own sockets; ``counts`` has them by phase."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self._by_socket: dict[str, int] = {}

    def read(self) -> int:
        """Return the bytes so far. A socket that was closed counts as it was last read."""
        for number in os.listdir("/proc/self/fd"):
            self._note(int(number))
        return sum(list(self._by_socket.values()))

    def _note(self, descriptor: int) -> None:
        with suppress(OSError):  # it is closed, or no TCP socket
            name = os.readlink(f"/proc/self/fd/{descriptor}")
            if name.startswith("socket:"):
                self._by_socket[name] = _received(descriptor)

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Count a block of all ranks; each rank gets the largest count of any."""
        before = self.read()
        dist.barrier()

        def close(connection: socket.socket) -> None:
            self._note(connection.fileno())
            _CLOSE(connection)

        with mock.patch.object(socket.socket, "close", close):
            yield
            dist.barrier()
        own = self.read() - before
        every = [0] * dist.get_world_size()
        dist.all_gather_object(every, own)
        self.counts[name] = max(every)


def _received(descriptor: int) -> int:
    duplicate = socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM)
    try:
        info = duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_RECEIVED + 8)
    finally:
        _CLOSE(duplicate)
    return int(struct.unpack_from("Q", info, _BYTES_RECEIVED)[0])
