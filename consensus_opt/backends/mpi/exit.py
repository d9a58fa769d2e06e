"""How an MPI job ends when one of its ranks does.

A rank that exits waits in ``MPI_Finalize`` for all others, which may be waiting for it. So:

- An uncaught exception aborts the job.
- A rank that exits in any other way completes its rounds in flight and notifies the others. They
  may work on for as long as they like, for example on a checkpoint. A call that needs the exited
  rank raises ``PeerError``; if that ends the program, the job has the exited rank's status.
- They may also wait for it in a blocking MPI call of the script. So a watchdog thread pings the
  main thread after an exit, and aborts the job if that does not return to Python within the
  timeout.
"""

import atexit
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Collection
from threading import Event, Lock, Thread, current_thread, main_thread
from typing import Any

import numpy as np
lazy from mpi4py import MPI  # this starts MPI, which is for runtime.py to do

from consensus_opt.errors import TIMEOUT, PeerError
from consensus_opt.log import write
from consensus_opt.transports.pipeline import finish_rounds

_EXITED = 32766  # an unusual tag, because it is used on COMM_WORLD
_SEND_SECONDS, _FINALIZE_SECONDS = 2.0, 30


class Exits:
    """Announces this rank's exit, and detects those of others. Ranks are those of ``COMM_WORLD``.

    Two ranks start equally many operations with each other. One that exits sends its count, which
    tells the other whether its own operations can still complete.

    Attributes:
        timeout: The longest of all transports, in seconds.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._lock = Lock()
        self._started: Counter[int] = Counter()
        self._receives: dict[int, Any] = {}
        self._has_announced = Event()
        self.timeout = 0.0
        self._unanswered = 0  # pings, one a second
        self._watchdog = Thread(target=self._watch, name="consensus-opt exits", daemon=True)
        atexit.register(self._announce)
        self.listen()

    def listen(self) -> None:
        """Post a receive for each rank's notice, so that the user's wildcards never match it."""
        if self._receives or not self._has_peers():
            return
        world = MPI.COMM_WORLD
        # Never freed: MPI_Finalize may use these buffers after the interpreter has shut down.
        counts = np.frombuffer(MPI.Alloc_mem(2 * world.size * 8), np.int64)
        self._theirs, self._ours = counts.reshape(2, world.size, 1)
        for peer in set(range(world.size)) - {world.rank}:
            self._receives[peer] = world.Irecv(self._theirs[peer], peer, _EXITED)
        # MPI_Finalize begins by deleting the attributes of this communicator.
        MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=self._announce), None)
        can_ping = signal.getsignal(signal.SIGURG) == signal.SIG_DFL
        is_main = current_thread() is main_thread()
        if can_ping and is_main and MPI.Query_thread() == MPI.THREAD_MULTIPLE:
            signal.signal(signal.SIGURG, self._note_alive)
            self._watchdog.start()

    def _note_alive(self, *_: object) -> None:
        self._unanswered = 0

    def _watch(self) -> None:
        while not self._has_announced.wait(1):
            with self._lock:
                exited = self._exited()
            if not exited or signal.getsignal(signal.SIGURG) != self._note_alive:
                continue
            self._unanswered += 1
            signal.pthread_kill(main_thread().ident or 0, signal.SIGURG)
            if self._unanswered > (limit := (self.timeout or TIMEOUT) + 2):
                write(
                    f"consensus_opt: rank {exited[0]} has exited, and rank {MPI.COMM_WORLD.rank} "
                    f"has been blocked for {limit:g} s, as in an MPI call"
                )
                MPI.COMM_WORLD.Abort(1)

    def _exited(self) -> list[int]:
        MPI.Request.Testsome(list(self._receives.values()))
        return [peer for peer, request in self._receives.items() if not request]

    def count(self, peers: Collection[int]) -> None:
        """Count one started operation with each of these ranks."""
        with self._lock:
            self._started.update(peers)

    def check(self, peers: Collection[int]) -> None:
        """Raise ``TimeoutError`` if one of these ranks has exited before a started operation."""
        with self._lock:
            for peer in self._exited():
                if self._started[peer] > self._theirs[peer, 0] and peer in peers:
                    raise TimeoutError(f"rank {peer} of the job has exited")

    def install(self) -> None:
        """End the job after an uncaught exception."""
        print_error = sys.excepthook

        def end_job(*error: Any) -> None:
            print_error(*error)
            if self._has_peers():
                sys.stdout.flush()
                sys.stderr.flush()
                with self._lock:
                    misses_peer = isinstance(error[1], PeerError) and self._exited()
                if misses_peer:
                    self._exit_after_peer()
                else:
                    MPI.COMM_WORLD.Abort(1)

        sys.excepthook = end_job

    def _has_peers(self) -> bool:
        runs = os.getpid() == self._pid and MPI.Is_initialized() and not MPI.Is_finalized()
        return runs and MPI.COMM_WORLD.size > 1

    def _announce(self, *_: object) -> None:
        if self._has_announced.is_set() or not self._has_peers():
            return
        self.listen()
        finish_rounds("MPI")
        self._has_announced.set()
        if self._watchdog.is_alive():
            self._watchdog.join()
        deadline = time.monotonic() + _SEND_SECONDS
        self._ours[:, 0] = [self._started[peer] for peer in range(len(self._ours))]
        sends = [MPI.COMM_WORLD.Isend(self._ours[p], p, _EXITED) for p in self._receives]
        while not MPI.Request.Testall(sends) and time.monotonic() < deadline:
            time.sleep(0.01)

    def _exit_after_peer(self) -> None:
        """Let the rank that exited end first: the launcher reports the first status that fails."""
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(_FINALIZE_SECONDS)  # other ranks may be blocked in the user's MPI calls
        MPI.Finalize()
        time.sleep(1)
