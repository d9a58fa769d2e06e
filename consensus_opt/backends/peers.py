"""Lets one rank ask another for bytes, whatever the other's training thread is doing.

No backend can do that: each needs a matching call on the other rank, and ends when a script shuts
it down. So each rank listens on the job's interface, and answers those who know its secret.
"""

import errno
import json
import secrets
import socket
import struct
import time
from collections.abc import Callable
from concurrent.futures import wait
from functools import partial
from typing import Any
from warnings import warn

from consensus_opt.backends import threads
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.stores import CONNECT_SECONDS, LOOPBACK, listen, own_host
from consensus_opt.transports.raise_on_all_ranks import gather_json

SILENT_SECONDS = 60.0
"""A rank counts as lost after this long a silence. One that is only busy says so every second."""
_HEADER = struct.Struct("!cQ")
_BUSY, _DONE, _FAILED = b".", b"=", b"!"
_LONGEST_REQUEST = 1024


class Peers:
    """Answers each request with ``answer(*request)``, in a thread; making it is collective."""

    def __init__(self, ranks: BackendTransport, answer: Callable[..., bytes]) -> None:
        self._listener = listen(own_host(ranks, range(ranks.size)) or LOOPBACK, 0)
        self._secret = secrets.token_hex()
        self._places = gather_json(ranks, [*self._listener.getsockname()[:2], self._secret])
        threads.start(partial(self._accept, answer), "consensus-opt peers")

    def ask(self, rank: int, *request: Any) -> bytes:
        """Return a rank's answer; raise ``OSError`` if it has ended, is silent or has failed."""
        host, port, secret = self._places[rank]
        connection = socket.create_connection((host, port), CONNECT_SECONDS)
        connection.settimeout(SILENT_SECONDS)
        with connection, connection.makefile("rb") as stream:
            connection.sendall(f"{secret} {json.dumps(request)}\n".encode())
            while len(header := stream.read(_HEADER.size)) == _HEADER.size:
                status, size = _HEADER.unpack(header)
                data = stream.read(size)
                if status == _DONE and len(data) == size:
                    return data
                if status == _FAILED:
                    raise OSError(f"rank {rank} has failed with {data.decode()}")
        raise ConnectionError(f"rank {rank} has closed the connection")

    def close(self) -> None:
        """Take no further request."""
        self._listener.shutdown(socket.SHUT_RDWR)  # unlike close(), it ends the thread's accept()

    def _accept(self, answer: Callable[..., bytes]) -> None:
        with self._listener:
            while True:
                try:
                    connection, _ = self._listener.accept()
                except OSError as error:
                    if error.errno == errno.EINVAL:  # after close()
                        return
                    warn(f"another rank has to wait for this one's weights: {error}", stacklevel=1)
                    time.sleep(1.0)  # until a descriptor is free
                    continue
                threads.start(partial(self._serve, connection, answer), "consensus-opt peer")

    def _serve(self, connection: socket.socket, answer: Callable[..., bytes]) -> None:
        connection.settimeout(SILENT_SECONDS)
        with connection, connection.makefile("rwb") as stream:
            secret, _, request = stream.readline(_LONGEST_REQUEST).partition(b" ")
            if not secrets.compare_digest(secret, self._secret.encode()):
                return
            outcome = threads.start(partial(answer, *json.loads(request)), "consensus-opt answer")
            while wait([outcome], 1.0).not_done:
                connection.sendall(_HEADER.pack(_BUSY, 0))
            error = outcome.exception()
            data = repr(error).encode() if error else outcome.result()
            stream.write(_HEADER.pack(_FAILED if error else _DONE, len(data)))
            stream.write(data)
