"""A server of keys and values that answers only those who prove the secret, and its client.

It takes the place of torch's ``TCPStore``, which admits everyone. The mutual HMAC challenge and the
framing are those of ``multiprocessing.connection``. Messages are JSON, and are not encrypted.
"""

import json
import os
import socket
import struct
import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Any

import torch.distributed as dist

from consensus_opt.backends import sockets
from consensus_opt.elastic import secret

_PROVING_SECONDS = 30
_PROVING_SECONDS_IN_A_CROWD = 1.0
"""A client has only so long for its proof while too many others have not given theirs."""
_BYTES_AS_TEXT = "latin-1"


class Server(ThreadingTCPServer):
    """Listens on one address, and holds these values at first."""

    allow_reuse_address = daemon_threads = True
    request_queue_size = sockets.BACKLOG

    def __init__(self, host: str, port: int, values: dict[str, str]) -> None:
        secret.create()
        self._node_key, self._store_key = secret.key("node"), secret.key("store")
        self._values, self._changed = values, threading.Condition()
        self._unproven = sockets.Unproven(_PROVING_SECONDS_IN_A_CROWD)
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), BaseRequestHandler)

    def process_request(self, request: Any, client_address: Any) -> None:
        """Start a new client's thread, once there is a place for it."""
        self._unproven.add(request)
        super().process_request(request, client_address)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Answer one client until it leaves, in a thread of its own."""
        calls: dict[str, Any] = {"set": self.set, "get": self._get}
        with (
            suppress(OSError, EOFError, AuthenticationError),
            request,
            Connection(os.dup(request.fileno())) as connection,
        ):
            try:
                with _proving(request):
                    deliver_challenge(connection, self._node_key)
                    answer_challenge(connection, self._store_key)
            finally:
                self._unproven.remove(request)
            request.close()  # one descriptor for each client is enough
            while True:
                name, *arguments = json.loads(connection.recv_bytes())
                with self._changed:
                    answer = calls[name](*arguments)
                connection.send_bytes(json.dumps(answer).encode())

    def set(self, key: str, value: str, expected: str | None = None) -> str:
        """Set a key, unless its value differs from an ``expected`` one; return what it holds."""
        with self._changed:
            if expected in (None, self._values.get(key, "")):
                self._values[key] = value
                self._changed.notify_all()
            return self._values.get(key, "")

    def _get(self, keys: list[str], seconds: float) -> dict[str, str]:
        self._changed.wait_for(lambda: self._values.keys() >= {*keys}, seconds)
        return {key: self._values[key] for key in keys if key in self._values}


class Store(dist.Store):  # type: ignore[misc, name-defined]
    """One connection to the server, through which process groups can rendezvous too.

    torch does not keep this object alive, so hold it for as long as such a group exists.

    Attributes:
        host: This node's address on the route to the server.

    Raises:
        SecretError: If either side cannot prove the secret.
    """

    def __init__(self, host: str, port: int, seconds: float) -> None:
        super().__init__()
        self._socket = socket.create_connection((host, port), seconds)
        weakref.finalize(self, self._socket.close)
        self._socket.settimeout(None)
        self.host: str = self._socket.getsockname()[0]
        self._connection = Connection(os.dup(self._socket.fileno()))
        self._seconds, self._calling = seconds, threading.Lock()
        try:  # the secret is read only now, because a node may start before its store creates it
            with _proving(self._socket):
                answer_challenge(self._connection, secret.key("node"))
                deliver_challenge(self._connection, secret.key("store"))
        except AuthenticationError:
            raise secret.SecretError(
                f"its secret is not the one in {secret.source()}. {secret.REMEDY}"
            ) from None

    def close(self) -> None:
        """End the connection, and any call that waits; from any thread."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def read(self, keys: Sequence[str], seconds: float = 0.0) -> dict[str, bytes]:
        """Return the values that exist at one moment, after waiting so long for all of them."""
        found = self._call("get", keys, seconds)
        return {key: value.encode(_BYTES_AS_TEXT) for key, value in found.items()}

    def set(self, key: str, value: str | bytes) -> None:
        self._call("set", key, _as_text(value))

    def compare_set(self, key: str, expected: str | bytes, value: str | bytes) -> bytes:
        held: str = self._call("set", key, _as_text(value), _as_text(expected))
        return held.encode(_BYTES_AS_TEXT)

    def get(self, key: str) -> bytes:
        return self._awaited([key], self._seconds)[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        self._awaited(
            keys, min(timeout.total_seconds(), self._seconds) if timeout else self._seconds
        )

    def check(self, keys: list[str]) -> bool:
        return self.read(keys).keys() == {*keys}

    def clone(self) -> Store:
        return self

    def _awaited(self, keys: list[str], seconds: float) -> dict[str, bytes]:
        found = self.read(keys, seconds)
        if missing := {*keys} - found.keys():
            raise TimeoutError(f"no member has written {min(missing)!r} within {seconds:g} s")
        return found

    def _call(self, *request: Any) -> Any:
        with self._calling:
            try:
                self._connection.send_bytes(json.dumps(request).encode())
                return json.loads(self._connection.recv_bytes())
            except EOFError:
                raise ConnectionError("it has closed the connection") from None


def _as_text(value: str | bytes) -> str:
    return (value.encode() if isinstance(value, str) else value).decode(_BYTES_AS_TEXT)


@contextmanager
def _proving(connected: socket.socket) -> Iterator[None]:
    """Set a new connection's options, and limit the wait for the other side during the block."""
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, True)
    # A Connection reads from the descriptor, where the timeout of Python's socket has no effect.
    connected.setsockopt(
        socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", _PROVING_SECONDS, 0)
    )
    yield
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 0, 0))
