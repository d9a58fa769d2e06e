"""Slow links between network namespaces; nothing of them is left behind.

Only root can make network namespaces. In CI a root that cannot is a failure; elsewhere, and for
other users, what is missing is said and the tests are left out.
"""

import functools
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from benchmarks import network
from benchmarks.nodes import launchers as study
from benchmarks.nodes.launch import launch
from benchmarks.quality import real, runs
from benchmarks.rounds import __main__ as rounds
from tests.support.preload import FORKED
from tests.support.thoroughness import long

ROOT = Path(__file__).resolve().parents[2]
BANDWIDTH = 100e6 / 8
ENDLESS = """
from benchmarks import network
network.among(2, 125e3, "tests.benchmarks.idle", [])
"""
LINE = [sys.executable, "-c", ENDLESS]


@pytest.fixture(scope="module")
def as_root() -> None:
    """Leave the tests out where namespaces cannot be made, but never silently in CI."""
    if reason := network.obstacle():
        if os.geteuid() == 0 and os.environ.get("CI"):
            pytest.fail(f"in CI the network has to be measured: {reason}")
        pytest.skip(f"nothing was measured: {reason}")


def ours(pid: int) -> list[str]:
    """The namespaces that process ``pid`` made."""
    listed = subprocess.run(
        ["ip", "netns", "list"], check=True, capture_output=True, text=True, timeout=30
    )
    return [name for name in listed.stdout.split() if name.startswith(f"consensus-opt-{pid}-")]


def inside(pid: int) -> list[int]:
    """The processes that run in them."""
    found: list[int] = []
    for name in ours(pid):
        listed = subprocess.run(
            ["ip", "netns", "pids", name], capture_output=True, text=True, timeout=30
        )
        found += map(int, listed.stdout.split())
    return found


def wait_for(condition: Callable[[], bool], seconds: float = 60.0) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "it did not happen in time"
        time.sleep(0.05)


@long
@pytest.mark.usefixtures("as_root")
def test_no_round_is_faster_than_the_links_let_it(tmp_path: Path) -> None:
    file = tmp_path / "rounds.json"
    line = ["--ranks=2", "--bandwidth=100Mbit", "--tensors=60", "--only=hard", "--repetitions=2"]
    rounds.main([*line, f"--json={file}"])
    row = json.loads(file.read_text())["2"]["hard averaging"]
    assert row["seconds"] > 0.9 * row["bytes"] / BANDWIDTH > 0.2  # a burst may pass at once


@pytest.mark.usefixtures("as_root")
@pytest.mark.timeout(180)
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_measurement_leaves_nothing_behind(how: signal.Signals) -> None:
    # A shell that runs the tests in the background lets them, and their children, ignore Ctrl-C.
    heard = functools.partial(signal.signal, how, signal.SIG_DFL)
    process = subprocess.Popen(LINE, cwd=ROOT, stderr=subprocess.DEVNULL, preexec_fn=heard)
    try:
        wait_for(lambda: len(inside(process.pid)) == 2)
        ranks = inside(process.pid)
        process.send_signal(how)
        assert process.wait(60) != 0
    finally:
        process.kill()
        process.wait()
        left = ours(process.pid)
        network.remove_stale()
    assert left == []
    assert not any(Path("/proc", str(rank)).exists() for rank in ranks)


@pytest.mark.usefixtures("as_root")
@pytest.mark.timeout(180)
def test_the_next_measurement_removes_what_a_killed_one_left() -> None:
    process = subprocess.Popen(LINE, cwd=ROOT)
    try:
        wait_for(lambda: len(inside(process.pid)) == 2)
        ranks = inside(process.pid)
    finally:
        process.kill()
        process.wait()
    assert len(ours(process.pid)) == 3
    with network.cluster(1, BANDWIDTH):
        assert ours(process.pid) == []
        wait_for(lambda: not any(Path("/proc", str(rank)).exists() for rank in ranks))
    assert ours(os.getpid()) == []


FLOW = """
import socket, sys, time
if sys.argv[1] == "0":
    socket.create_server(("", 29500)).accept()[0].sendall(bytes(4_000_000))
else:
    while (connection := socket.socket()).connect_ex(("10.0.0.1", 29500)):
        time.sleep(0.05)
    while connection.recv(2**20):
        pass
"""


@pytest.mark.usefixtures("as_root")
@pytest.mark.timeout(120)
def test_a_link_does_not_split_packets_into_frames() -> None:
    """That would take a good part of the cores which the nodes need."""
    with network.cluster(2, BANDWIDTH) as nodes:
        lines = (["ip", "netns", "exec", node, sys.executable, "-c", FLOW] for node in nodes)
        ends = [subprocess.Popen([*line, str(m)]) for m, line in enumerate(lines)]
        assert [each.wait() for each in ends] == [0, 0]
        shown = subprocess.check_output(["ip", "-n", nodes[0], "-s", "-j", "link", "show", "eth0"])
    sent = json.loads(shown)[0]["stats64"]["tx"]
    assert sent["bytes"] / sent["packets"] > 5 * 1514


KNOCK = """
import socket, sys, time
start = time.monotonic()
try:
    socket.create_connection((sys.argv[1], 29500), 20)
except ConnectionRefusedError:
    print(time.monotonic() - start)
"""


@pytest.mark.usefixtures("as_root")
@pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="long links need /dev/net/tun")
def test_no_answer_comes_sooner_than_a_long_link_lets_it() -> None:
    with network.cluster(2, BANDWIDTH, round_trip=0.1) as (first, _):
        line = ["ip", "netns", "exec", first, sys.executable, "-c", KNOCK, network.address(1)]
        done = subprocess.run(line, check=True, capture_output=True, text=True, timeout=60)
    assert float(done.stdout) >= 2 * 0.1, "one round trip finds the address, one is refused"
    assert ours(os.getpid()) == []


@pytest.mark.usefixtures("as_root")
def test_the_machines_own_network_is_not_touched() -> None:
    def links() -> str:
        line = ["ip", "-brief", "link"]
        return subprocess.run(line, check=True, capture_output=True, text=True, timeout=30).stdout

    before = links()
    with network.cluster(2, BANDWIDTH):
        assert links() == before
    assert links() == before


@pytest.mark.usefixtures("as_root")
def test_a_rank_that_fails_is_reported_with_what_it_printed() -> None:
    with pytest.raises(RuntimeError, match=r"(?s)rank \d did not finish.*No module named absent"):
        network.among(2, BANDWIDTH, "absent", [])
    assert ours(os.getpid()) == []


def test_other_users_are_told_why_nothing_can_be_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 65534)
    assert "can only be made by root; run it with sudo" in network.obstacle()


@long
@pytest.mark.parametrize(
    "launcher",
    [
        pytest.param("horovodrun", marks=pytest.mark.horovod),
        pytest.param("mpirun", marks=pytest.mark.mpi),
    ],
)
@pytest.mark.usefixtures("as_root")
def test_a_resnet_trains_between_two_nodes_with_a_node_as_one_worker(
    launcher: str, tmp_path: Path
) -> None:
    program = f"tests/benchmarks/two_nodes.py {launcher} {tmp_path}/run.json"
    with network.cluster(2, 1e9 / 8) as nodes:
        launch(launcher, nodes, tmp_path, program, ranks=2)
    run = json.loads((tmp_path / "run.json").read_text())
    assert run["workers"] == 2
    assert run["loss"] == pytest.approx(2.2217, abs=0.002)  # as with DDP inside each node


@pytest.mark.parametrize(
    "job",
    [
        "torchrun",
        pytest.param("horovodrun", marks=[long, pytest.mark.horovod]),
        pytest.param("mpirun", marks=[long, pytest.mark.mpi]),
        pytest.param("deepspeed, ZeRO 2", marks=[long, pytest.mark.deepspeed]),
    ],
)
@pytest.mark.usefixtures("as_root")
def test_both_methods_are_timed_beside_the_all_reduce_of_the_launcher(job: str) -> None:
    *_, row = study.table(study.measure(job, turns=1, models=["1 M parameters"])).splitlines()
    assert re.fullmatch(rf"\| {job}( \| [\d.]+){{3}} \|", row)


@pytest.mark.usefixtures("as_root")
@long
def test_muon_beside_adamw_reaches_the_loss_of_the_simulation_on_real_ranks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(*FORKED, "")
    simulated, found = (each.train("muon", 2, runs.LINE, 0, steps=30) for each in (runs, real))
    assert found["real"]
    assert found["loss"] == pytest.approx(simulated["loss"], abs=0.02)
    assert found["bytes"] == pytest.approx(simulated["bytes"], rel=0.1)
