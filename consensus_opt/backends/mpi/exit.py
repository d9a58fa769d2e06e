"""How a job ends when one of its ranks does.

A rank that ends waits in ``MPI_Finalize`` for all others, which may be waiting for it. So:

- An uncaught exception aborts the job.
- An exit with an error lets the others finish, for example a checkpoint, and tells them. A
  call of a transport that needs this rank then raises, and the job ends with this rank's status.
  The others may also wait in MPI calls of their own, so the wait has a time limit.
- Any other end is MPI's affair.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import math
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Collection
from threading import Lock
from typing import Any, NoReturn

import numpy as np

from consensus_opt.errors import TIMEOUT, PeerError

_EXITED = 32766  # an unusual tag, because it is used on COMM_WORLD
_SEND_SECONDS, _SPARE_SECONDS = 2.0, 10


class Exits:
    """This rank's exit, and those of others. Ranks are numbered as in ``COMM_WORLD``.

    Two ranks start equally many operations with each other. One that exits sends its count, which
    tells the other whether its own operations can still complete.

    Args:
        mpi: The module ``mpi4py.MPI``.

    Attributes:
        timeouts: Of all transports; the largest limits the wait of a rank that exits.
    """

    def __init__(self, mpi: Any) -> None:
        self.timeouts: set[float] = set()
        self._mpi, self._pid, self._lock = mpi, os.getpid(), Lock()
        self._started: Counter[int] = Counter()
        self._exited: dict[int, list[int]] = {}  # status and count, by rank

    def count(self, peers: Collection[int]) -> None:
        """Count one started operation with each of these ranks."""
        with self._lock:
            self._started.update(peers)

    def check(self, peers: Collection[int]) -> None:
        """Raise ``TimeoutError`` if one of these ranks has exited before a started operation."""
        world, found = self._mpi.COMM_WORLD, self._mpi.Status()
        with self._lock:
            while world.Iprobe(self._mpi.ANY_SOURCE, _EXITED, found):
                world.Recv(message := np.empty(2, np.int64), found.source, _EXITED)
                self._exited[found.source] = message.tolist()
            for rank, (status, count) in self._exited.items():
                if self._started[rank] > count and rank in peers:
                    raise TimeoutError(f"rank {rank} of the job has exited with status {status}")

    def install(self) -> None:
        """Act on an uncaught exception, and on an exit with an error."""
        print_error, exits = sys.excepthook, _watch_exits()

        def abort(*error: Any) -> None:
            print_error(*error)
            if self._has_peers():
                sys.stdout.flush()
                sys.stderr.flush()
                statuses = [status for status, _ in self._exited.values()]
                is_caused = statuses and isinstance(error[1], PeerError)
                self._mpi.COMM_WORLD.Abort(statuses[0] if is_caused else 1)

        @atexit.register
        def end() -> None:
            if exits and exits[-1] not in (None, 0) and self._has_peers():
                self._announce(exits[-1] if isinstance(exits[-1], int) else 1)
                self._limit_wait()

        sys.excepthook = abort

    def _has_peers(self) -> bool:
        mpi = self._mpi
        runs = os.getpid() == self._pid and mpi.Is_initialized() and not mpi.Is_finalized()
        return bool(runs and mpi.COMM_WORLD.size > 1)

    def _announce(self, status: int) -> None:
        world, deadline = self._mpi.COMM_WORLD, time.monotonic() + _SEND_SECONDS
        self._sends = [
            world.Isend(np.array([status, self._started[peer]], np.int64), peer, _EXITED)
            for peer in range(world.size)
            if peer != world.rank
        ]
        while not self._mpi.Request.Testall(self._sends) and time.monotonic() < deadline:
            time.sleep(0.01)

    def _limit_wait(self) -> None:
        """Set an alarm: ``MPI_Finalize`` comes after the end of Python and of its threads."""
        if sys.platform != "win32":
            seconds = math.ceil(max(self.timeouts, default=TIMEOUT)) + _SPARE_SECONDS
            sys.stderr.write(
                f"rank {self._mpi.COMM_WORLD.rank} exits, and gives the other ranks {seconds} s "
                "before SIGALRM ends the job (timeout= of ConsensusOptimizer sets this)\n"
            )
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(seconds)


def _watch_exits() -> list[Any]:
    """Return a list that gets the status of the ``SystemExit`` which ends the program.

    Python has no hook for that. But it reads the exception's ``code``, and is the only reader
    without a frame. So a property with the same behaviour takes that attribute's place.
    """
    (attributes,), plain_exit = gc.get_referents(vars(SystemExit)), sys.exit
    code, statuses = attributes["code"], []

    def read(error: SystemExit) -> Any:
        if sys._getframe().f_back is None:
            statuses.append(code.__get__(error))
        return code.__get__(error)

    def exit_with_object(status: Any = None) -> NoReturn:
        try:
            plain_exit(status)
        except SystemExit:  # before Python 3.12 there is no object until something catches it
            raise

    attributes["code"] = property(read, code.__set__, code.__delete__)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(SystemExit))
    sys.exit = exit_with_object
    return statuses
