"""A slow link between two local processes, without root.

The program starts anew in a user namespace with a network of its own, where it may throttle the
loopback device. That network ends with the program, and the machine's own is not touched.
"""

import os
import shlex
import subprocess
from collections.abc import Sequence

from benchmarks.network import token_bucket

_INSIDE = "CONSENSUS_OPT_PRIVATE_NETWORK"
_UNSHARE = ("unshare", "--map-root-user", "--net")


def enter(program: Sequence[str]) -> str | None:
    """Replace this process by `program` in a private network, where this call then returns None.

    Where the system allows no such network, return the reason.
    """
    if os.environ.get(_INSIDE) == str(os.getpid()):
        _shell("ip link set lo mtu 1500 up")
        return None
    try:
        _shell(f"ip link set lo up && {_throttle(1e6)}", *_UNSHARE)
    except FileNotFoundError:
        return "it takes Linux, with the program unshare"
    except subprocess.CalledProcessError as error:
        return f"it takes user namespaces and the package iproute2; {error.stderr.strip()}"
    inside = {**os.environ, _INSIDE: str(os.getpid()), "GLOO_SOCKET_IFNAME": "lo"}
    return os.execvpe(_UNSHARE[0], [*_UNSHARE, *program], inside)


def limit(bandwidth: float) -> None:
    """Let two processes send each other `bandwidth` bytes a second; both ways share one queue."""
    if _INSIDE not in os.environ:
        raise RuntimeError("this is the machine's own network; call loopback.enter() first")
    _shell(_throttle(2 * bandwidth))


def _throttle(bandwidth: float) -> str:
    return f"tc qdisc replace dev lo root {shlex.join(token_bucket(bandwidth))}"


def _shell(line: str, *prefix: str) -> None:
    words = [*prefix, "sh", "-c", f'PATH="$PATH:/usr/sbin:/sbin"; {line}']
    subprocess.run(words, check=True, capture_output=True, text=True, timeout=30)
