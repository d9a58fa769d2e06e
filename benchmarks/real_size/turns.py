"""Jobs take turns on the cores, so that all of them meet the same drift in the cores' speed."""

import signal
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait

from benchmarks import network
from benchmarks.common.launchers import Run

TURN = 8.0
"""In seconds."""
_OVERTIME = 60.0
"""The most seconds by which a turn waits for the job's sockets to run empty.

Their bytes would leave while the job is suspended, which behind a far link is worth seconds.
"""
_POLL = 0.05


class SuspendableJob:
    """A job that is suspended between its turns, and whose clock runs only during them.

    Args:
        nodes: Its network namespaces.
        start: Starts its commands in the background.
    """

    def __init__(self, nodes: Sequence[str], start: Callable[[], Future[Run]]) -> None:
        self.nodes = nodes
        self._start = start
        self._outcome: Future[Run] | None = None
        self._turns: list[tuple[float, float]] = []
        self.output = ""

    def take_turn(self, seconds: float | None) -> bool:
        """Run for so long, or with None to the end. Return whether the job has ended.

        Raises:
            LaunchError: The job has failed.
        """
        if self._outcome is None:
            self._outcome = self._start()
        else:
            network.send_signal(self.nodes, signal.SIGCONT)
        began = time.time()
        wait([self._outcome], seconds)
        latest = time.time() + _OVERTIME
        while not self._outcome.done() and time.time() < latest:
            if not network.has_unsent_bytes(self.nodes):
                break
            wait([self._outcome], _POLL)
        has_ended = self._outcome.done()
        network.send_signal(self.nodes, signal.SIGSTOP)
        self._turns.append((began, time.time()))
        if has_ended:
            self.output = self._outcome.result().checked().output
        return has_ended

    def clock(self, moment: float) -> float:
        """Return the seconds for which the job had run at a moment of `time.time()`."""
        return sum(max(0.0, min(moment, ended) - began) for began, ended in self._turns)


def take_turns(jobs: Sequence[SuspendableJob]) -> None:
    """Run all jobs to their end."""
    waiting = list(jobs)
    while waiting:
        job = waiting.pop(0)
        if not job.take_turn(TURN if waiting else None):
            waiting.append(job)
