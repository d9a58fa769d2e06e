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
from typing import IO, Any
from warnings import warn

from consensus_opt.backends import lifelines, sockets, threads
from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.stores import CONNECT_SECONDS, LOOPBACK, listen, own_host
from consensus_opt.transports.raise_on_all_ranks import gather_json

_PROOF_SECONDS = 0.1
"""A request follows its connection at once. One that loses its place is sent again."""
_RETRY_SECONDS = 0.5
_HEADER = struct.Struct("!cQ")
_BUSY, _DONE, _FAILED = b".", b"=", b"!"
_LONGEST_REQUEST = 1024


class _NoAnswerError(OSError):
    """A rank has got a request and cannot answer it, so that another attempt would not help."""


class Peers:
    """Answers each request with ``answer(*request)``, in a thread; making it is collective."""

    def __init__(self, ranks: BackendTransport, answer: Callable[..., bytes]) -> None:
        self._listener = listen(own_host(ranks, range(ranks.size)) or LOOPBACK, 0)
        self._secret = secrets.token_hex()
        self._unproven = sockets.Unproven(_PROOF_SECONDS)
        self._timeout = ranks.timeout
        self._patience = lifelines.patience()
        self._places = gather_json(ranks, [*self._listener.getsockname()[:2], self._secret])
        threads.start(partial(self._accept, answer), "consensus-opt peers")

    def ask(self, rank: int, *request: Any, is_needed: Callable[[], bool] = lambda: True) -> bytes:
        """Return a rank's answer; raise ``OSError`` if it has ended, is lost or has failed.

        A stall of the link is waited out, up to the patience and while the answer ``is_needed``. A
        rank whose machine answers may take as long as in any collective call.
        """
        host, *_ = self._places[rank]
        deadline = time.monotonic() + self._patience
        while not lifelines.is_lost(host):
            is_last_attempt = time.monotonic() > deadline
            try:
                return self._ask_once(rank, request)
            except ConnectionRefusedError, _NoAnswerError:
                raise
            except OSError:
                if is_last_attempt or not is_needed():
                    raise
            time.sleep(_RETRY_SECONDS)
        raise ConnectionError(f"the machine of rank {rank} is lost")

    def _ask_once(self, rank: int, request: tuple[Any, ...]) -> bytes:
        host, port, secret = self._places[rank]
        connection = socket.create_connection((host, port), min(CONNECT_SECONDS, self._patience))
        with connection, connection.makefile("rb") as stream:
            sockets.end_on_silence(connection, self._patience)  # lifelines may have ended by now
            connection.settimeout(self._timeout)
            connection.sendall(f"{secret} {json.dumps(request)}\n".encode())
            try:
                return _read_answer(rank, stream)
            except TimeoutError as error:
                if error.errno == errno.ETIMEDOUT:  # the kernel's verdict on the link
                    raise
                raise _NoAnswerError(f"rank {rank} was silent for {self._timeout:g} s") from error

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
                self._unproven.add(connection)
                threads.start(partial(self._serve, connection, answer), "consensus-opt peer")

    def _serve(self, connection: socket.socket, answer: Callable[..., bytes]) -> None:
        connection.settimeout(self._timeout)
        with connection, connection.makefile("rwb") as stream:
            try:
                secret, _, request = stream.readline(_LONGEST_REQUEST).partition(b" ")
            finally:
                self._unproven.remove(connection)
            if not secrets.compare_digest(secret, self._secret.encode()):
                return
            outcome = threads.start(partial(answer, *json.loads(request)), "consensus-opt answer")
            while wait([outcome], 1.0).not_done:
                connection.sendall(_HEADER.pack(_BUSY, 0))
            error = outcome.exception()
            data = repr(error).encode() if error else outcome.result()
            stream.write(_HEADER.pack(_FAILED if error else _DONE, len(data)))
            stream.write(data)


def _read_answer(rank: int, stream: IO[bytes]) -> bytes:
    """Read past the headers with which a rank says every second that it is busy."""
    while len(header := stream.read(_HEADER.size)) == _HEADER.size:
        status, size = _HEADER.unpack(header)
        data = stream.read(size)
        if status == _DONE and len(data) == size:
            return data
        if status == _FAILED:
            raise _NoAnswerError(f"rank {rank} has failed with {data.decode()}")
    raise ConnectionError(f"rank {rank} has closed the connection")
