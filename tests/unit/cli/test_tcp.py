"""Long links: the settings that ``check`` advises."""

import re

import pytest

from consensus_opt.cli import tcp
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
