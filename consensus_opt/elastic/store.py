"""The job's ``TCPStore``, which holds JSON and the addresses of process groups, and no weights.

Its keys are ``settings``, ``roster``, ``names`` (of the nodes whose records are read),
``record/NAME`` and ``description/FINGERPRINT``. Nodes fill a restarted store again.
"""

from __future__ import annotations

import json
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import torch.distributed as dist

from consensus_opt.elastic.roster import Record, Roster, read_record, read_roster

STORE = "CONSENSUS_OPT_STORE"
"""The environment variable that makes a job elastic: the address of its store."""
PORT = 29511
_DIST: Any = dist


def configured_address() -> str | None:
    """Return the store's address from the environment; without one the job is not elastic."""
    return os.environ.get(STORE)


class Address(NamedTuple):
    """Where the store listens, and the name of the job if one was given."""

    host: str
    port: int
    job: str = ""

    @classmethod
    def parse(cls, text: str) -> Address:
        """Read ``HOST:PORT/JOB``, each part of which may be missing."""
        try:
            parts = urlsplit(f"//{text}")
            if "//" in text or text.isdecimal():
                raise ValueError(text)
            port = PORT if parts.port is None else parts.port
        except ValueError:
            raise ValueError(
                f"the store's address is {text!r}; it must be HOST or HOST:PORT; write for "
                f"example 10.0.0.1:{PORT}, or [fd00::1]:{PORT}"
            ) from None
        return cls(parts.hostname or "127.0.0.1", port, parts.path.strip("/"))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Settings(NamedTuple):
    """What the store's command tells all nodes.

    Attributes:
        nodes: How many a new job waits for.
        silence: Seconds without a heartbeat after which a node counts as dead.
        is_settled: Whether the nodes of a running job have had the time to find this store.
    """

    nodes: int = 1
    silence: float = 5.0
    is_settled: bool = False


def serve(address: Address, settings: Settings, announce: Callable[[Address], object]) -> None:
    """Hold a store until the process is ended; torch alone would listen on all interfaces."""
    try:
        family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        listener = socket.create_server(address[:2], family=family)
    except OSError as error:
        raise ValueError(
            f"the store cannot listen on {address} ({error.strerror}); give an address of this "
            "node and a free port, or end the store that runs there"
        ) from error
    host, port = listener.getsockname()[:2]
    store = _DIST.TCPStore(
        host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )
    store.multi_set(["roster", "names", "settings"], ["null", "[]", json.dumps(settings)])
    announce(address._replace(port=port))
    time.sleep(2 * settings.silence)
    store.set("settings", json.dumps(settings._replace(is_settled=True)))
    threading.Event().wait()


def connect(address: Address, seconds: float) -> tuple[Any, str]:
    """Return a client of the store, and this node's address on the route to it.

    A plain connection is tried first: torch would retry ever more rarely, and log each attempt.
    """
    with socket.create_connection(address[:2], seconds) as probe:
        here, there = probe.getsockname()[0], probe.getpeername()[0]
    return _DIST.TCPStore(there, address.port, timeout=timedelta(seconds=seconds)), here


class Client:
    """One connection to the store. Each of its calls may block for ever."""

    def __init__(self, address: Address, seconds: float) -> None:
        self._probe = socket.create_connection(address[:2], seconds)
        self._probe.setblocking(False)
        weakref.finalize(self, self._probe.close)
        self._client, _ = connect(address, seconds)
        self._names: list[str] = []

    @property
    def _store(self) -> Any:
        """The client, unless the store has exited: torch would print a C++ stack trace."""
        with suppress(BlockingIOError):
            if not self._probe.recv(1):
                raise ConnectionError("it has closed the connection")
        return self._client

    def write(self, key: str, value: object) -> None:
        """Set a key."""
        self._store.set(key, json.dumps(value))

    def read(self, *keys: str) -> list[Any]:
        """Return the values that these keys have at one moment."""
        return [json.loads(value) for value in self._store.multi_get(list(keys))]

    def replace(self, key: str, old: object, new: object) -> None:
        """Set a key, unless another node has changed it first."""
        self._store.compare_set(key, json.dumps(old), json.dumps(new))

    def read_all(self) -> tuple[Settings, Roster | None, dict[str, Record]]:
        """Return the settings, the roster, and the records of the listed nodes."""
        while True:
            keys = [f"record/{name}" for name in self._names]
            settings, roster, names, *records = self.read("settings", "roster", "names", *keys)
            if names == self._names:
                found = dict(zip(names, map(read_record, records), strict=True))
                return Settings(*settings), read_roster(roster), found
            self._names = names

    def update_names(self, own: str, dead: Collection[str]) -> None:
        """List this node, whose record is written, and remove dead nodes from the list."""
        names = [name for name in dict.fromkeys([*self._names, own]) if name not in dead]
        if names != self._names:
            self.replace("names", self._names, names)
