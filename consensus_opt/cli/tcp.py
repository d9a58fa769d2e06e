"""The settings of TCP and NCCL that matter on a long link, and which of them would help."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from consensus_opt.cli.link import Link
from consensus_opt.cli.units import scaled

Settings = Mapping[str, str]
_SLOW_START = "tcp_slow_start_after_idle"
_BUFFERS = ("tcp_wmem", "tcp_rmem")
_NCCL_SOCKETS = {"NCCL_SOCKET_NTHREADS": 2, "NCCL_NSOCKS_PERTHREAD": 4}
_FULL = 0.4
"""A flow that has this fraction of its buffer in flight is limited by it: Linux keeps up to half
of a buffer for its own records."""
_GROWTH = 8
"""The factor by which buffers are raised: a limited flow does not show how fast the link is."""
_LARGEST_BUFFER = 1 << 30
"""TCP has no larger window."""
_ADDS_UP = 0.8
"""Flows that keep this fraction of their rate when all send at once have not filled the link."""
_FASTEST_SOCKET = 20e9 / 8
"""Bytes/s; a faster flow is taken for RDMA, which has no sockets."""


def settings() -> Settings:
    """Return the TCP and NCCL settings of this process; only Linux has the sysctls."""
    found = {name: os.environ[name] for name in _NCCL_SOCKETS if name in os.environ}
    for name in (_SLOW_START, *_BUFFERS):
        with suppress(OSError):
            found[name] = Path("/proc/sys/net/ipv4", name).read_text().strip()
    return found


def advice(link: Link, ranks: Sequence[Settings], over_nccl: bool) -> str:
    """Return the commands that would make this link faster, with their reasons; empty if none."""
    found = []
    if link.slow_start and any(rank.get(_SLOW_START, "0") != "0" for rank in ranks):
        found += ["# TCP starts slowly after each pause between two rounds."]
        found += [f"sudo sysctl -w net.ipv4.{_SLOW_START}=0"]
    buffers = list(_buffers(link, ranks))
    found += buffers
    adds_up = link.flows > 1 and link.bandwidth > _ADDS_UP * link.flows * link.flow
    lacks_sockets = over_nccl and not all(rank.keys() & _NCCL_SOCKETS for rank in ranks)
    if lacks_sockets and (buffers or (adds_up and link.flow < _FASTEST_SOCKET)):
        found += ["# The flows limit the bandwidth. Over TCP, NCCL can open several for each peer."]
        found += ["export " + " ".join(f"{name}={value}" for name, value in _NCCL_SOCKETS.items())]
    commands = "".join(f"\n    {line}" for line in found)
    return f"Set this on every node, and run the check again:\n{commands}" if found else ""


def _buffers(link: Link, ranks: Sequence[Settings]) -> Iterator[str]:
    """Yield the lines that enlarge TCP's buffers, if those limit a flow.

    Each sysctl has the least, the initial and the largest size of a buffer. Only the largest is
    raised.
    """
    sizes = {
        name: min((rank[name].split() for rank in ranks if name in rank), key=lambda s: int(s[-1]))
        for name in _BUFFERS
        if any(name in rank for rank in ranks)
    }
    smallest = min((int(size[-1]) for size in sizes.values()), default=_LARGEST_BUFFER)
    in_flight = link.bandwidth / link.flows * 2 * link.latency
    if in_flight < _FULL * smallest or smallest >= _LARGEST_BUFFER:
        return
    yield f"# A flow sends at most its buffer of {scaled(smallest, 'B')} in a round trip."
    wanted = min(_GROWTH * smallest, _LARGEST_BUFFER)
    for name, (least, initial, largest) in sizes.items():
        if int(largest) < wanted:
            yield f'sudo sysctl -w net.ipv4.{name}="{least} {initial} {wanted}"'
