"""The job's store, which holds JSON and the addresses of process groups, and no weights.

Its keys are ``release``, ``settings``, ``roster``, ``names`` (of the nodes whose records are read),
``record/NAME`` and ``description/FINGERPRINT``. Nodes fill a restarted store again.
"""

import json
import socket
import threading
from collections.abc import Callable, Collection
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from consensus_opt.backends.process_groups import LOOPBACK
from consensus_opt.elastic import schema
from consensus_opt.elastic.key_values import Server, Store
from consensus_opt.elastic.roster import Record, Roster
from consensus_opt.version import __version__

PORT = 29511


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
        return cls(parts.hostname or LOOPBACK, port, parts.path.strip("/"))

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

    def check(self) -> None:
        """Raise ``Malformed`` unless nodes can wait for so many, and for so long."""
        schema.require(self.nodes, "the field nodes", self.nodes, "at least 1")
        is_duration = 0 < self.silence <= 1e9
        schema.require(is_duration, "the field silence", self.silence, "above 0, and at most 1e9")


def serve(address: Address, settings: Settings, announce: Callable[[Address], object]) -> None:
    """Hold a store that listens on this address alone, until the process is ended."""
    values = {"roster": "null", "names": "[]", "settings": json.dumps(settings)}
    values["release"] = json.dumps(__version__)
    try:
        # A name stands for its IPv4 address, also if it has one of IPv6, as "localhost" may.
        host = address.host if ":" in address.host else socket.gethostbyname(address.host)
        server = Server(host, address.port, values)
    except OSError as error:
        raise ValueError(
            f"the store cannot listen on {address} ({error.strerror}); give an address of this "
            "node and a free port, or end the store that runs there"
        ) from error
    announce(address._replace(port=server.server_address[1]))
    settled = "settings", json.dumps(settings._replace(is_settled=True))
    timer = threading.Timer(2 * settings.silence, server.set, settled)
    timer.daemon = True
    timer.start()
    server.serve_forever()


class Client:
    """One connection to the store. Each of its calls may block for ever.

    Raises:
        Malformed: If the store is of another release, or holds what this release does not write.
    """

    def __init__(self, address: Address, seconds: float) -> None:
        self._store = Store(address.host, address.port, seconds)
        self._names: list[str] = []
        self._values = self._store.read(["release"])  # as they were last read
        release, own = self._parse("release", str), __version__
        schema.require(release == own, "its release", release, f"this node's, {own!r}")
        if roster := self.read_all()[1]:  # so that a malformed value fails every new connection
            self.read_description(roster.fingerprint)

    def write(self, key: str, value: object) -> None:
        self._store.set(key, json.dumps(value))

    def replace(self, key: str, new: object) -> None:
        """Set a key, unless another node has changed it since it was read."""
        self._store.compare_set(key, self._values.get(key, b""), json.dumps(new))

    def read_description(self, fingerprint: int) -> dict[str, str]:
        self._values |= self._store.read([key := f"description/{fingerprint}"])
        description: dict[str, str] = self._parse(key, dict[str, str])
        return description

    def read_all(self) -> tuple[Settings, Roster | None, dict[str, Record]]:
        """Return the settings, the roster, and the records of the listed nodes, at one moment."""
        while True:
            keys = {name: f"record/{name}" for name in self._names}
            self._values = self._store.read(["settings", "roster", "names", *keys.values()])
            names = self._parse("names", list[str])
            if names == self._names:
                break
            self._names = names
        records = {name: self._parse(key, Record) for name, key in keys.items()}
        return self._parse("settings", Settings), self._parse("roster", Roster | None), records

    def has_any_rank_failed(self, roster: Roster, has_failed: bool) -> bool:
        """Report whether this rank has given up a roster's connections, and tell whether any has.

        gloo can miss that a connection was closed. A node cannot ask for a repair while one of its
        ranks still waits in gloo, so that rank has to learn of the failure here.
        """
        key = f"{roster.key}/failed"
        if has_failed:
            self.write(key, True)
        return self._store.check([key])

    def update_names(self, own: str, dead: Collection[str]) -> None:
        """List this node, whose record is written, and remove dead nodes from the list."""
        names = [name for name in dict.fromkeys([*self._names, own]) if name not in dead]
        if names != self._names:
            self.replace("names", names)

    def _parse(self, key: str, kind: Any) -> Any:
        return schema.parse(kind, self._values.get(key, b""), f"the key {key!r}")
