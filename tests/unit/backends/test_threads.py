"""A thread beside training survives its errors, says so, and ends with its owner."""

import threading

import pytest

from consensus_opt.backends import threads


class Failing:
    def __init__(self) -> None:
        self.calls = threading.Semaphore(0)

    def poll(self) -> None:
        self.calls.release()
        raise TypeError("no line")


def test_a_thread_logs_its_first_error_and_goes_on_until_its_owner_is_freed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    owner = Failing()
    threads.repeat(Failing.poll, owner, 0.001, "a test")
    (thread,) = (each for each in threading.enumerate() if each.name == "a test")
    assert all(owner.calls.acquire(timeout=60) for _ in range(3))
    assert caplog.messages == [
        "consensus_opt: the thread 'a test' goes on after TypeError('no line')"
    ]
    del owner
    thread.join(60)
    assert not thread.is_alive()
