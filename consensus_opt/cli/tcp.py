"""The settings of TCP that matter on a long link, and which of them would help."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from consensus_opt.cli.link import Link
from consensus_opt.cli.units import scaled

Settings = Mapping[str, str]
_SLOW_START = "tcp_slow_start_after_idle"
_BUFFERS = ("tcp_wmem", "tcp_rmem")
_SHORT_LATENCY = 0.0005
"""Up to so many seconds one way, TCP regains its window too fast for a step to notice."""
_FULL = 0.4
"""A flow that has this fraction of its buffer in flight is limited by it: Linux keeps up to half
of a buffer for its own records."""
_GROWTH = 8
"""The factor by which buffers are raised: a limited flow does not show how fast the link is."""
_LARGEST_BUFFER = 1 << 30
"""TCP has no larger window."""


def settings() -> Settings:
    """Return those of this process's network namespace; only Linux has the sysctls."""
    found = {}
    for name in (_SLOW_START, *_BUFFERS):
        with suppress(OSError):
            found[name] = Path("/proc/sys/net/ipv4", name).read_text().strip()
    return found


def advice(link: Link, ranks: Sequence[Settings]) -> str:
    """Return the commands that would make this link faster, with their reasons; empty if none."""
    found = []
    if link.latency > _SHORT_LATENCY and any(each.get(_SLOW_START, "0") != "0" for each in ranks):
        found += ["# TCP starts slowly after each pause between two rounds."]
        found += [f"sudo sysctl -w net.ipv4.{_SLOW_START}=0"]
    found += _buffers(link, ranks)
    commands = "".join(f"\n    {line}" for line in found)
    return f"Set this on every node, and run the check again:\n{commands}" if found else ""


def _buffers(link: Link, ranks: Sequence[Settings]) -> Iterator[str]:
    """A sysctl has the least, the initial and the largest size of a buffer; only the last grows."""
    sizes = {
        name: min((each[name].split() for each in ranks if name in each), key=lambda s: int(s[-1]))
        for name in _BUFFERS
        if any(name in each for each in ranks)
    }
    smallest = min((int(each[-1]) for each in sizes.values()), default=_LARGEST_BUFFER)
    in_flight = link.bandwidth / link.flows * 2 * link.latency
    if in_flight < _FULL * smallest or smallest >= _LARGEST_BUFFER:
        return
    yield f"# A flow sends at most its buffer of {scaled(smallest, 'B')} in a round trip."
    wanted = min(_GROWTH * smallest, _LARGEST_BUFFER)
    for name, (least, initial, largest) in sizes.items():
        if int(largest) < wanted:
            yield f'sudo sysctl -w net.ipv4.{name}="{least} {initial} {wanted}"'
