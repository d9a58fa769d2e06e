"""Long links: the settings that ``check`` advises, and what ``plan`` expects of TCP."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from consensus_opt.cli import main, tcp
from consensus_opt.cli.cluster import Cluster
from consensus_opt.cli.link import Link

GBIT = 1e9 / 8
DEFAULTS = {
    "tcp_slow_start_after_idle": "1",
    "tcp_wmem": "4096\t16384\t4194304",
    "tcp_rmem": "4096\t131072\t6291456",
}
TUNED = {
    "tcp_slow_start_after_idle": "0",
    "tcp_wmem": "4096\t16384\t33554432",
    "tcp_rmem": "4096\t131072\t33554432",
}
ONE_FLOW = Link(0.24 * GBIT, 0.05, 1, 0.24 * GBIT)
FILLED = Link(GBIT, 0.05, 8, 0.24 * GBIT)
"""Eight flows fill this link, although one does not."""
POLICED = Link(10 * GBIT, 1e-4, 2, 5 * GBIT)
"""A cloud limits each flow."""
SOCKETS = ["NCCL_SOCKET_NTHREADS", "NCCL_NSOCKS_PERTHREAD"]
FAR = Cluster(2, 1, GBIT, 0.05)


@pytest.mark.parametrize(
    ("link", "ranks", "over_nccl", "advised"),
    [
        (ONE_FLOW, [DEFAULTS], False, ["tcp_wmem", "tcp_rmem"]),
        (ONE_FLOW, [TUNED, DEFAULTS], True, ["tcp_wmem", "tcp_rmem", *SOCKETS]),
        (ONE_FLOW, [DEFAULTS | {"tcp_rmem": TUNED["tcp_rmem"]}], False, ["tcp_wmem"]),
        (ONE_FLOW, [TUNED], True, []),
        (ONE_FLOW._replace(slow_start=0.7), [{}], False, []),
        (FILLED, [DEFAULTS], True, []),
        (FILLED._replace(slow_start=0.7), [TUNED, DEFAULTS], True, ["tcp_slow_start_after_idle"]),
        (FILLED._replace(slow_start=0.7), [TUNED], True, []),
        (POLICED, [DEFAULTS], True, SOCKETS),
        (POLICED, [DEFAULTS], False, []),
        (POLICED, [DEFAULTS | {"NCCL_SOCKET_NTHREADS": "4"}], True, []),
        (Link(800 * GBIT, 2e-5, 8, 100 * GBIT), [DEFAULTS], True, []),
    ],
)
def test_only_settings_that_would_help_are_advised(
    link: Link, ranks: list[tcp.Settings], over_nccl: bool, advised: list[str]
) -> None:
    shown = tcp.advice(link, ranks, over_nccl)
    assert re.findall(r"(\w+)=", shown) == advised
    assert bool(shown) == bool(advised)


@pytest.mark.parametrize(
    ("cluster", "seconds"),
    [
        (FAR, 1.0),
        (replace(FAR, gpus=2), 0.5),
        (replace(FAR, gpus=8), 0.24),
        (replace(FAR, nodes=3), 4 / 3 * 0.5),
        (replace(FAR, flow=GBIT), 0.24),
        (replace(FAR, latency=1e-4, flow=GBIT / 2), 0.48),
        (replace(FAR, latency=1e-4, bandwidth=400 * GBIT), 0.0006),
    ],
)
def test_each_flow_carries_one_window_in_a_round_trip(cluster: Cluster, seconds: float) -> None:
    """The message has 30 MB, which are ten windows."""
    assert 30e6 * 2 * (cluster.nodes - 1) / cluster.nodes / cluster.link.bandwidth == pytest.approx(
        seconds
    )


def test_slow_start_delays_a_message() -> None:
    assert replace(FAR, slow_start=0.7).link.latency == pytest.approx(0.1 + 0.7)


def test_the_baseline_has_the_same_limit() -> None:
    assert FAR.all_reduce(30e6) == pytest.approx(1.0 + 0.1)


@pytest.mark.parametrize(
    ("options", "notes"),
    [
        ("--nodes 2 --latency 50ms", ["240 Mbit/s", "tcp_slow_start_after_idle"]),
        ("--nodes 2 --latency 50ms --gpus 8", ["tcp_slow_start_after_idle"]),
        ("--nodes 2 --latency 50ms --slow-start 700ms", ["240 Mbit/s"]),
        ("--nodes 2 --latency 50ms --flow 1Gbit", []),
        ("--nodes 2 --latency 1ms", []),
    ],
)
def test_plan_says_what_it_assumes_of_a_long_link(
    options: str, notes: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(f"plan --bandwidth 1Gbit --params 124M --step-time 1s {options}".split()) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert re.findall("240 Mbit/s|tcp_slow_start_after_idle", shown) == notes
