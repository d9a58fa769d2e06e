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
ONE_FLOW = Link(0.24 * GBIT, 0.05, 1)
FILLED = Link(GBIT, 0.05, 8)
"""Eight flows fill this link, although one does not."""
SLOW_START = "tcp_slow_start_after_idle"


@pytest.mark.parametrize(
    ("link", "ranks", "advised"),
    [
        (ONE_FLOW, [DEFAULTS], [SLOW_START, "tcp_wmem", "tcp_rmem"]),
        (ONE_FLOW, [TUNED, DEFAULTS], [SLOW_START, "tcp_wmem", "tcp_rmem"]),
        (ONE_FLOW, [TUNED | {"tcp_wmem": DEFAULTS["tcp_wmem"]}], ["tcp_wmem"]),
        (ONE_FLOW, [TUNED], []),
        (ONE_FLOW, [{}], []),
        (FILLED, [TUNED, DEFAULTS], [SLOW_START]),
        (FILLED, [DEFAULTS | {SLOW_START: "0"}], []),
        (Link(10 * GBIT, 1e-4, 2), [DEFAULTS], []),
        (Link(800 * GBIT, 2e-5, 8), [DEFAULTS], []),
    ],
)
def test_only_settings_that_would_help_are_advised(
    link: Link, ranks: list[tcp.Settings], advised: list[str]
) -> None:
    shown = tcp.advice(link, ranks)
    assert re.findall(r"(\w+)=", shown) == advised
    assert bool(shown) == bool(advised)
