"""Jobs that take turns are suspended in between, and are charged only for their own turns."""

import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial

import pytest

from benchmarks import network
from benchmarks.common.launchers import LaunchError, execute
from benchmarks.real_size import jobs, turns
from tests.benchmarks.test_network import as_root  # noqa: F401

TICKS = "for ((i = 0; i < 50; i++)); do echo ${EPOCHREALTIME/,/.}; read -t 0.02 -u 3 || :; done"
"""Prints the time of day again and again, without starting a process that could miss a signal."""
SENDER = """
import socket, time
with socket.create_server(("10.0.0.1", 4000)) as server:
    connection, _ = server.accept()
    connection.sendall(bytes(1_000_000))
    time.sleep(600)
"""
RECEIVER = "until cat </dev/tcp/10.0.0.1/4000; do sleep 0.05; done >/dev/null 2>&1"


def in_turns(*scripts: str) -> list[turns.SuspendableJob]:
    found = []
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        for number, script in enumerate(scripts):
            nodes = stack.enter_context(network.cluster(1, 1e6, label=f"job{number}"))
            line = ["ip", "netns", "exec", *nodes, "bash", "-c", f"exec 3< <(sleep 60); {script}"]
            found.append(turns.SuspendableJob(nodes, partial(threads.submit, execute, line, 60)))
        turns.take_turns(found)
    return found


@pytest.mark.usefixtures("as_root")
def test_one_clock_stands_still_while_the_other_job_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "TURN", 0.4)
    first, second = in_turns(TICKS, TICKS)
    ticks = [float(line) for line in second.output.split()]
    assert len({second.clock(tick) for tick in ticks}) > 25
    assert len({first.clock(tick) for tick in ticks}) < 25


@pytest.mark.usefixtures("as_root")
def test_a_failure_ends_the_suspended_jobs_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "TURN", 0.4)
    with pytest.raises(LaunchError, match="ended with status 3"):
        in_turns("sleep 600", "exit 3")


@pytest.mark.usefixtures("as_root")
def test_a_turn_lasts_until_the_sockets_have_sent_their_bytes() -> None:
    with ThreadPoolExecutor() as threads, network.cluster(2, 5e5) as nodes:
        programs = [sys.executable, "-c", SENDER], ["bash", "-c", RECEIVER]
        sender, _ = (
            threads.submit(execute, ["ip", "netns", "exec", node, *program], 60)
            for node, program in zip(nodes, programs, strict=True)
        )
        while network.bytes_sent(nodes[0]) < 50_000:
            assert not wait([sender], 0.05).done
        assert not turns.SuspendableJob(nodes, lambda: sender).take_turn(0.01)
        assert network.bytes_sent(nodes[0]) > 800_000


def test_the_times_that_a_script_prints_lose_the_turns_of_other_jobs() -> None:
    def clock(moment: float) -> float:  # the job was suspended from 10 to 50
        return min(moment, 10) + max(0, moment - 50)

    line = "58 epoch 1: loss 2, model 40% (loss 1.9), 53 s (forward passes 2 s of CPU), then 3 s"
    found = jobs.read(line, clock)
    assert (found["training"], found["evaluation"], found["ends"]) == ([13], [3], [18])
