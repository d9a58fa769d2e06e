"""The sockets beside training harm no job when a connection ends, or too many are opened."""

import os
import resource
import socket
from collections.abc import Callable
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
import torch.distributed as dist

from consensus_opt.backends import lifelines, stores, threads
from consensus_opt.backends.stores import LOOPBACK
from consensus_opt.elastic import key_values
from tests.support.harness import run_ranks

DESCRIPTORS = 256


def test_a_lifeline_that_is_closed_in_order_is_no_lost_machine() -> None:
    watching = lifelines._Lifelines("")
    watching._read_all = list
    with socket.create_server((LOOPBACK, 0)) as proxy:
        other = lifelines.Machine("other", "host2", *proxy.getsockname(), [], [])
        watching._connect([other])
        proxy.accept()[0].close()
    for line in watching.lines:
        line.connection.setblocking(True)  # so that the first look sees the end
    for _ in range(2):
        watching._poll()
    assert (watching.ended, watching.lost) == ([other._replace(ranks=[0])], [])


def test_the_lifelines_of_a_thousand_ranks_reach_one_machine() -> None:
    watching = lifelines._Lifelines(LOOPBACK)
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(1000):  # a connection keeps its place in the backlog after it is closed
        socket.create_connection((LOOPBACK, watching.own.port), 5).close()
    assert len(os.listdir("/proc/self/fd")) <= before


def test_a_refused_lifeline_is_no_end_while_its_machine_has_other_connections() -> None:
    """A firewall may refuse it. Another address of the loopback stands for the machine."""
    with socket.create_server(("127.0.0.2", 0)) as gloo, socket.socket() as closed:
        closed.bind(("127.0.0.2", 0))
        other = lifelines.Machine("other", "host2", *closed.getsockname(), ["127.0.0.2"], [0])
        watching = lifelines._Lifelines("")
        watching._connect([other._replace(ranks=[])])

        def ended() -> list[lifelines.Machine]:
            watching._next_inspection = 0
            watching._poll()
            return watching.ended

        with socket.create_connection(gloo.getsockname()):
            assert ended() == []
        assert ended() == [other]


def serve_elastic_store() -> tuple[Any, Callable[[], bytes]]:
    """Return the address of a server, and a request with its secret."""
    os.environ[key_values.secret.SECRET] = "the secret of this test"
    key_values._PROVING_SECONDS_IN_A_CROWD = 0.2
    server = key_values.Server(LOOPBACK, 0, {"key": "value"})
    threads.start(server.serve_forever, "a test")
    return server.server_address, lambda: key_values.Store(*server.server_address, 60).get("key")


def ask_beside_idle_connections(rank: int) -> bytes:
    """Rank 1 opens more connections than rank 0 may have descriptors."""
    if rank == 0:
        resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS, DESCRIPTORS))
    address, ask = serve_elastic_store()
    addresses = [address]
    dist.broadcast_object_list(addresses)
    with ExitStack() as idle:
        for _ in range(rank * 2 * DESCRIPTORS):
            idle.enter_context(socket.create_connection(addresses[0], 60))
        dist.barrier()
        answer = ask()
        assert rank or len(os.listdir("/proc/self/fd")) < DESCRIPTORS / 2
        dist.barrier()
    return answer


def test_connections_without_the_secret_leave_descriptors_and_service() -> None:
    assert run_ranks(2, ask_beside_idle_connections) == [b"value"] * 2


INTERFACES = {
    "lo": ["127.0.0.1"],
    "docker0": ["172.17.0.1"],
    "eth0": ["10.0.0.1"],
    "eth10": ["10.0.10.1"],
    "eth1": ["10.0.1.1", "fe80::1%eth1", "2001:db8::1"],
    "ib0": ["10.1.0.1"],
}


@pytest.mark.parametrize(
    ("text", "family", "address"),
    [
        ("ib0", "", "10.1.0.1"),
        ("eth", "", "10.0.10.1"),  # eth0 is down
        ("eth1", "", "10.0.10.1"),
        ("=eth1", "", "10.0.1.1"),
        ("=eth", "", ""),
        ("ib,eth", "", "10.0.10.1"),
        ("^docker", "", "10.0.10.1"),
        ("^docker,eth", "", "10.1.0.1"),
        ("^=docker0,eth10", "", "10.0.1.1"),
        ("eth", "AF_INET6", "2001:db8::1"),
        ("", "", ""),
    ],
)
def test_the_interface_is_the_one_that_nccl_selects(
    monkeypatch: pytest.MonkeyPatch, text: str, family: str, address: str
) -> None:
    def described(each: str) -> Any:
        kind = socket.AF_INET6 if ":" in each else socket.AF_INET
        return SimpleNamespace(family=kind, address=each)

    addresses = {name: list(map(described, found)) for name, found in INTERFACES.items()}
    statuses = {name: SimpleNamespace(isup=name != "eth0") for name in INTERFACES}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: statuses)
    for variable in stores.INTERFACE_VARIABLES:
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", text)
    monkeypatch.setenv("NCCL_SOCKET_FAMILY", family)
    assert stores.own_address() == address
