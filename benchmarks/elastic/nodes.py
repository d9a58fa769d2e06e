"""Processes that stand for nodes and their store, and the journal of what they do.

They are forked from a process that has imported torch, and start in a fraction of a second.
"""

import atexit
import ctypes
import faulthandler
import gc
import json
import multiprocessing
import os
import signal
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from consensus_opt.backends.launcher import STORE
from consensus_opt.elastic import store

FORKS = multiprocessing.get_context("forkserver")
Event = dict[str, Any]


@dataclass(frozen=True)
class Node:
    """What a started function gets first: its number, and the folder that all nodes share."""

    number: int
    folder: Path

    def say(self, kind: str, **values: Any) -> None:
        """Append an event to the journal."""
        event = {"kind": kind, "node": self.number, "time": time.monotonic(), **values}
        with (self.folder / "journal").open("a") as file:
            file.write(json.dumps(event) + "\n")


class Site:
    """Starts and ends processes, on loopback or in namespaces; the last one is the store's."""

    def __init__(self, namespaces: Sequence[str] = ()) -> None:
        self._temporary = tempfile.TemporaryDirectory()
        self.folder, self.namespaces = Path(self._temporary.name), namespaces
        self._journal = (self.folder / "journal").open("a+")
        self.processes: list[Any] = []
        self.store: Any = None
        self._events: list[Event] = []
        self._unfinished = ""
        self._port = socket.socket()  # keeps the port from others while the store is down
        self._port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._port.bind(("127.0.0.1", 0))
        host = f"10.0.0.{len(namespaces)}" if namespaces else "127.0.0.1"
        self.address = store.Address(host, self._port.getsockname()[1])

    def __enter__(self) -> Site:
        return self

    def __exit__(self, *_: object) -> None:
        for process in filter(None, [*self.processes, self.store]):
            process.kill()
            process.join()
        self._port.close()
        self._journal.close()
        self._temporary.cleanup()

    def start_store(self, nodes: int, silence: float) -> None:
        """Start the store; the first one has no running job to wait for."""
        settings = store.Settings(nodes, silence, is_settled=self.store is None)
        self.store = self._fork(-1, "store", {}, store.serve, self.address, settings, print)

    def start(self, function: Callable[..., Any], *arguments: Any, place: int = 0) -> int:
        """Start a node, in an elastic job if there is a store; return its number."""
        node = Node(len(self.processes), self.folder)
        variables = {STORE: str(self.address)} if self.store else {}
        process = self._fork(place, node.number, variables, function, node, *arguments)
        self.processes.append(process)
        return node.number

    def _fork(self, place: int, name: object, *others: Any) -> Any:
        namespace = self.namespaces[place] if self.namespaces else None
        (log := self.folder / f"{name}.log").touch()
        process = FORKS.Process(target=_run, args=(namespace, log, *others))
        process.start()
        return process

    def events(self, kind: str, since: float = 0.0) -> list[Event]:
        """Return the events of a kind so far."""
        *lines, self._unfinished = (self._unfinished + self._journal.read()).split("\n")
        self._events += map(json.loads, lines)
        return [each for each in self._events if each["kind"] == kind and each["time"] > since]

    def log(self, number: int) -> str:
        """Return what a node has printed."""
        return (self.folder / f"{number}.log").read_text()

    def wait(self, condition: Callable[[], Any], seconds: float = 120.0) -> Any:
        """Return the condition's first true value; raise if a node fails, or none comes."""
        deadline = time.monotonic() + seconds
        while True:
            found = condition()
            for number, process in enumerate(self.processes):
                if process.exitcode not in (None, 0, -signal.SIGKILL):
                    raise RuntimeError(f"node {number} failed:\n{self.log(number)[-5000:]}")
            if found:
                return found
            if time.monotonic() > deadline:
                raise RuntimeError(f"nothing happened for {seconds} s:\n{self._stacks()}")
            time.sleep(0.05)

    def finish(self, seconds: float = 120.0) -> None:
        """Wait until all nodes have ended."""
        self.wait(lambda: not any(process.is_alive() for process in self.processes), seconds)

    def _stacks(self) -> str:
        living = {m: process for m, process in enumerate(self.processes) if process.is_alive()}
        for process in living.values():
            os.kill(process.pid, signal.SIGUSR1)
        time.sleep(1)
        return "\n".join(f"--- node {m}\n{self.log(m)[-5000:]}" for m in living)


def kill_together(*processes: Any) -> None:
    """Kill running processes as a power cut does: none lives to fail because another has died."""
    for process in processes:
        os.kill(process.pid, signal.SIGSTOP)
    for process in processes:
        process.kill()
        process.join()


def enter(namespace: str) -> None:
    """Move this process into a network namespace of `benchmarks.network.cluster`."""
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None).setns(file.fileno(), 0):
            raise OSError(f"cannot enter the namespace {namespace}")


def _end_with_parent() -> None:
    multiprocessing.parent_process().join()
    os._exit(1)


def _run(
    namespace: str | None, log: Path, variables: dict[str, str], function: Any, *arguments: Any
) -> None:
    gc.freeze()  # or a collection copies all memory that is shared with the parent
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    faulthandler.enable(2)
    faulthandler.register(signal.SIGUSR1, 2)
    torch.set_num_threads(1)
    os.environ.update(variables)
    if namespace:
        enter(namespace)
    threading.Thread(target=_end_with_parent, daemon=True).start()
    atexit._clear()
    function(*arguments)
    atexit._run_exitfuncs()  # as at the end of a script; multiprocessing leaves that out
