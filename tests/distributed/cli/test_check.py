"""``consensus-opt check`` under each launcher, behind a known link, and where ranks cannot meet."""

import re
import socket
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from benchmarks import network
from benchmarks.common import launchers
from consensus_opt.backends.launch_order import Versions, fault_of
from consensus_opt.backends.stores import to_listen_on
from consensus_opt.cli import units
from consensus_opt.cli.check import Findings, Rank
from consensus_opt.verify import meeting
from tests.benchmarks.test_network import as_root  # noqa: F401

PATIENT = "--timeout=150"  # on a busy machine ranks start far apart
CHECK = [sys.executable, "-m", "consensus_opt", "check", PATIENT]
LATE = f"""
import sys, time
from consensus_opt.cli import link, main

def late(transport, values, gather=link.gather_numbers):
    gathered = gather(transport, values)
    time.sleep(0.3 * (transport.rank % 2))
    return gathered

link.gather_numbers = late
sys.exit(main(["check", "{PATIENT}"]))
"""
"""`check` on busy nodes: the second rank of each leaves every barrier late."""
LISTENING = """
import psutil
from consensus_opt.backends.launcher import place
from consensus_opt.verify.meeting import Rendezvous

rendezvous = Rendezvous(place(), "torch", 150)
transport = rendezvous.connect()
sockets = psutil.Process().net_connections()
print("listens on", {each.laddr.ip for each in sockets if each.status == "LISTEN"})
rendezvous.close()
"""


def by_hand(lines: Sequence[Sequence[str]], size: int, **variables: str) -> list[launchers.Run]:
    """Start the first ranks of a job, one for each line."""
    job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(launchers.free_port())}
    job |= {"WORLD_SIZE": str(size), **variables}

    def start(rank: int) -> launchers.Run:
        return launchers.execute(lines[rank], 200, job | {"RANK": str(rank)})

    with ThreadPoolExecutor(len(lines)) as pool:
        return list(pool.map(start, range(len(lines))))


@pytest.mark.parametrize(
    ("launcher", "arguments", "backend"),
    [
        ("torchrun", "check", "gloo"),
        pytest.param("mpirun", "check --engine=mpi", "MPI", marks=pytest.mark.mpi),
        pytest.param("horovodrun-gloo", "check", "gloo beside Horovod", marks=pytest.mark.horovod),
        pytest.param("deepspeed", "--local_rank=0 check", "gloo", marks=pytest.mark.deepspeed),
    ],
)
def test_each_launcher_starts_it(launcher: str, arguments: str, backend: str) -> None:
    line = [*arguments.split(), PATIENT]
    shown = launchers.run(launcher, 2, "consensus_opt", line, 200).checked().output
    assert shown.count(f"All 2 ranks met, over {backend}.") == 1
    assert "ranks [0, 1]" in shown
    assert "Between nodes" not in shown


@pytest.mark.usefixtures("as_root")
def test_it_finds_the_machines_and_the_rate_of_their_link() -> None:
    """Two ranks share each link, so one of them alone sees half of it."""
    check = [sys.executable, "-c", LATE]
    rate = units.bandwidth("20Mbit")
    with network.cluster(2, rate) as machines:
        lines = [["ip", "netns", "exec", machines[rank // 2], *check] for rank in range(4)]
        runs = by_hand(lines, 4, MASTER_ADDR="10.0.0.1", GLOO_SOCKET_IFNAME="eth0")
    shown = "".join(run.checked().output for run in runs)
    assert re.findall(r"ranks (\[.*\])", shown) == ["[0, 1]", "[2, 3]"]
    (measured,) = re.findall(r"Between nodes: (.*) each way", shown)
    assert 0.5 < units.bandwidth(measured) / rate < 1.05
    assert "That is the sum of 2 flows" in shown
    assert "tcp_wmem" not in shown


@pytest.mark.usefixtures("as_root")
@pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="long links need /dev/net/tun")
def test_on_a_long_link_it_finds_slow_start_and_a_small_buffer() -> None:
    untuned = (
        "ip route replace 10.0.0.0/24 dev eth0 congctl reno && cd /proc/sys/net/ipv4 && "
        "echo 1 > tcp_slow_start_after_idle && echo 4096 16384 524288 > tcp_wmem && "
        "echo 4096 131072 6291456 > tcp_rmem"
    )
    with network.cluster(2, units.bandwidth("200Mbit"), round_trip=0.1) as machines:
        inside = [["ip", "netns", "exec", each] for each in machines]
        for each in inside:
            subprocess.run([*each, "sh", "-c", untuned], check=True, timeout=30)
        lines = [[*each, *CHECK] for each in inside]
        runs = by_hand(lines, 2, MASTER_ADDR="10.0.0.1", GLOO_SOCKET_IFNAME="eth0")
    shown = runs[0].checked().output
    assert re.findall(r"sysctl -w net.ipv4.(.*)", shown) == [
        "tcp_slow_start_after_idle=0",
        'tcp_wmem="4096 16384 4194304"',
    ]
    (latency,) = re.findall(r"latency (.+?s)\.", shown)
    assert round(0.1 / units.duration(latency)) == 2, "a latency is one way"


def test_the_store_listens_only_where_the_ranks_look_for_it() -> None:
    for run in by_hand(
        [[sys.executable, "-c", LISTENING]] * 2, 2, GLOO_SOCKET_IFNAME="lo", LOCAL_WORLD_SIZE="2"
    ):
        assert "listens on {'127.0.0.1'}" in run.checked().output


@pytest.mark.parametrize(
    ("host", "is_one_node", "address"),
    [
        ("127.0.0.1", True, "127.0.0.1"),
        ("127.0.0.1", False, ""),
        ("localhost", False, ""),
        ("debian", True, "127.0.1.1"),
        ("debian", False, ""),
        ("behind-a-nat", False, ""),
    ],
)
def test_the_store_listens_on_all_addresses_only_if_the_right_one_is_unknown(
    host: str, is_one_node: bool, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = {"localhost": "127.0.0.1", "debian": "127.0.1.1", "behind-a-nat": "192.0.2.77"}
    entry = socket.AF_INET, socket.SOCK_STREAM, 0, "", (known.get(host, host), 0)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [entry])
    assert to_listen_on(host, is_one_node) == address


def test_a_peer_shows_the_interface_where_rank_0_has_a_name_of_the_loopback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Debian and Ubuntu give a machine's own name the address 127.0.1.1."""
    monkeypatch.setenv("MASTER_ADDR", "127.0.1.1")
    alone = meeting.interface_advice("torch")
    assert "export GLOO_SOCKET_IFNAME=NAME " in alone
    for name, address in re.findall(r"(\S+) \(([\d.]+)\)", alone):
        assert f"export GLOO_SOCKET_IFNAME={name} " in meeting.interface_advice("torch", address)


def test_absent_ranks_are_named() -> None:
    (run,) = by_hand([[*CHECK, "--timeout=1"]], 3)
    assert run.status == 1
    assert "ranks [1, 2] are absent" in run.output
    assert "Traceback" not in run.output


def test_a_wrong_interface_is_named_with_its_cure() -> None:
    for run in by_hand([CHECK, CHECK], 2, GLOO_SOCKET_IFNAME="none0"):
        assert run.status == 1
        assert "Chosen: GLOO_SOCKET_IFNAME=none0" in run.output
        assert "export GLOO_SOCKET_IFNAME=" in run.output


def nccl_fault(**versions: str) -> str:
    return fault_of(True, Versions("2.26.2", "12.10")._replace(**versions))


@pytest.mark.parametrize(
    ("layout", "last", "warning"),
    [
        ([[0, 2], [1, 3]], {}, "consecutive"),
        ([[0], [1, 2, 3]], {}, "equally many"),
        ([[0, 1], [2, 3]], {"versions": "older"}, "versions differ"),
        ([[0, 1], [2, 3]], {"gpu": "GPU 2"}, "share a GPU"),
        (
            [[0, 1], [2, 3]],
            {"nccl_fault": fault_of(False, Versions())},
            "set NCCL_LAUNCH_ORDER_IMPLICIT",
        ),
        ([[0, 1], [2, 3]], {"nccl_fault": nccl_fault(nccl="2.21.5")}, "NCCL 2.21.5 ignores"),
        ([[0, 1], [2, 3]], {"nccl_fault": nccl_fault(cuda="11.8")}, "CUDA 12.3 or newer"),
        (
            [[0, 1], [2, 3]],
            {"nccl_fault": nccl_fault(driver="12.2")},
            "driver is for CUDA 12.2 on 1 of",
        ),
    ],
)
def test_each_fault_gets_its_own_warning(layout: list[list[int]], last: dict, warning: str) -> None:
    ranks = [Rank(m, "host", "", f"GPU {m}", "same", nccl_fault(), {}) for m in range(4)]
    ranks[3] = ranks[3]._replace(**last)
    shown = Findings("nccl", [[ranks[m] for m in each] for each in layout], None).describe()
    (found,) = re.findall("Warning: .*", shown)
    assert warning in found
