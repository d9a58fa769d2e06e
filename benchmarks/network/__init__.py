"""Ranks behind links of a known speed, on one machine; needs root and iproute2.

Each worker gets a network namespace, as if it were a machine, with one link to a bridge in another
namespace. Both ends of a link are limited by ``tc``'s token bucket, so that neither what a worker
sends nor what it receives is faster. A link may also be long (`delay.py`). The ranks are ordinary
torch.distributed processes (gloo).

The machine's own network is not touched: all links live inside the namespaces and go with them, at
the end, after an error, and on Ctrl-C. Namespaces of a run that was killed outright are removed by
the next one.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import cycle
from pathlib import Path
from typing import Any

from benchmarks.common.launchers import ROOT
from benchmarks.network.delay import cable

_PREFIX = "consensus-opt"
_LINK = "eth0"
_PORT = 29500
_HANDLES = cycle(range(1, 0x8000))
_FRAME = 1514
PAYLOAD = 1448 / _FRAME
"""The share of a full Ethernet frame that is TCP's data."""
_KEEP_WINDOW = "echo 0 > /proc/sys/net/ipv4/tcp_slow_start_after_idle"
"""Or TCP would start slowly after each pause, which costs a rare message several round trips."""


def obstacle() -> str | None:
    """What keeps this process from making namespaces, and what to do; None if nothing does."""
    if os.geteuid() != 0:
        return "network namespaces can only be made by root; run it with sudo"
    missing = [tool for tool in ("ip", "tc") if shutil.which(tool) is None]
    if missing:
        return f"{' and '.join(missing)} not found; apt-get install iproute2"
    try:
        with cluster(1, 1e6):
            return None
    except subprocess.CalledProcessError as error:
        return (
            f"the system refuses {' '.join(error.cmd)} ({str(error.stderr).strip()}); start a "
            "container with --cap-add NET_ADMIN --cap-add SYS_ADMIN, on a kernel with sch_tbf"
        )


@contextmanager
def cluster(
    n: int, bandwidth: float, round_trip: float = 0.0, label: str = ""
) -> Iterator[list[str]]:
    """Make n namespaces whose links carry ``bandwidth`` bytes a second each way; yield their names.

    Worker m has the address 10.0.0.(m + 1) on the link ``eth0``, and an answer of another worker
    takes ``round_trip`` seconds more. All is removed at the end, with every process inside.
    Clusters that one process has at the same time need different words as their ``label``.
    """
    remove_stale()
    stem = f"{_PREFIX}-{os.getpid()}-{label}".rstrip("-")
    switch, *workers = names = [f"{stem}-{each}" for each in ("switch", *range(n))]
    with ExitStack() as stack:
        before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        stack.callback(signal.signal, signal.SIGTERM, before)
        stack.callback(_undisturbed, lambda: _remove(*names))
        for name in names:
            _run("ip", "netns", "add", name)
        _ip(switch, "link", "add", "bridge", "type", "bridge")
        _ip(switch, "link", "set", "bridge", "up")
        for m, worker in enumerate(workers):
            if round_trip:  # a question and its answer pass two cables each
                stack.enter_context(cable((switch, f"w{m}"), (worker, _LINK), round_trip / 4))
                _run("ip", "netns", "exec", worker, "sh", "-c", _KEEP_WINDOW)
            else:
                _ip(switch, "link", "add", f"w{m}", "type", "veth", "peer", _LINK, "netns", worker)
            _ip(switch, "link", "set", f"w{m}", "master", "bridge", "up")
            _ip(worker, "address", "add", f"{address(m)}/24", "dev", _LINK)
            _ip(worker, "link", "set", "lo", "up")
            _ip(worker, "link", "set", _LINK, "up")
        set_bandwidth(workers, bandwidth)
        yield workers


def set_bandwidth(workers: Sequence[str], bandwidth: float) -> None:
    """Limit both ends of each link of a `cluster`; also while ranks run in it.

    TCP's packets are kept within a burst. The token bucket would split larger ones into frames,
    which takes several times the CPU, and which a real network card does in hardware.
    """
    frames = _burst(bandwidth) // _FRAME
    for m, worker in enumerate(workers):
        _ip(worker, "link", "set", _LINK, "gso_max_segs", str(frames))
        _limit(f"{worker.rpartition('-')[0]}-switch", f"w{m}", bandwidth)
        _limit(worker, _LINK, bandwidth)


def address(worker: int) -> str:
    """Return the address of a worker of `cluster`."""
    return f"10.0.0.{worker + 1}"


def bytes_sent(worker: str) -> int:
    """Return the bytes that a worker of `cluster` has put on its link."""
    (link,) = json.loads(_run("ip", "-n", worker, "-s", "-j", "link", "show", _LINK))
    return int(link["stats64"]["tx"]["bytes"])


def send_signal(workers: Sequence[str], number: signal.Signals) -> None:
    """Send a signal to every process in these namespaces of a `cluster`."""
    pids = [pid for worker in workers for pid in _run("ip", "netns", "pids", worker).split()]
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(int(pid), number)


def remove_stale() -> None:
    """Remove the namespaces of runs whose process is gone."""
    listed = _run("ip", "netns", "list").split()
    for name in listed:
        match = re.fullmatch(rf"{_PREFIX}-(\d+)-[\w-]+", name)
        if match and not Path("/proc", match[1]).exists():
            _remove(name)


def bandwidth_for(size: int, seconds: float) -> float:
    """Return the bytes a second at which TCP carries `size` bytes in this time, with headers."""
    return size / seconds / PAYLOAD


def token_bucket(bandwidth: float) -> list[str]:
    """Return a limit for `tc`."""
    rate = f"{round(8 * bandwidth)}bit"
    burst = f"{_burst(bandwidth)}b"
    queue = f"{round(max(1e6, 0.05 * bandwidth))}b"  # 50 ms of a slow link would drop packets
    return ["tbf", "rate", rate, "burst", burst, "limit", queue]


def _burst(bandwidth: float) -> int:
    """Return the bytes that may pass at once after a pause: a frame, or those of 2 ms."""
    return round(min(max(1600, bandwidth / 500), 131e3))


def _limit(namespace: str, device: str, bandwidth: float) -> None:
    """A new handle drops the old queue, where a packet beyond the new burst would wait for ever."""
    place = "dev", device, "root", "handle", f"{next(_HANDLES):x}:"
    _run("tc", "-n", namespace, "qdisc", "replace", *place, *token_bucket(bandwidth))


def _remove(*names: str) -> None:
    """Remove namespaces with their processes and links; nothing to do where there is none."""
    for name in names:
        with suppress(subprocess.CalledProcessError):
            send_signal([name], signal.SIGKILL)
            _run("ip", "netns", "delete", name)


def _undisturbed(function: Callable[[], Any]) -> None:
    """Call a function that a further Ctrl-C must not interrupt."""
    known = (signal.SIGINT, signal.SIGTERM)
    before = [signal.signal(each, signal.SIG_IGN) for each in known]
    try:
        function()
    finally:
        for each, handler in zip(known, before, strict=True):
            signal.signal(each, handler)


def _ip(namespace: str, *words: str) -> None:
    _run("ip", "-n", namespace, *words)


def _run(*words: str) -> str:
    done = subprocess.run(words, check=True, capture_output=True, text=True, timeout=30)
    return done.stdout


def among(
    n: int,
    bandwidth: float,
    module: str,
    arguments: Sequence[str],
    timeout: float = 900,
    ranks: int = 1,
) -> Any:
    """Run a module `ranks` times in each of n namespaces; return what rank 0 wrote to `--rank-of`.

    Raises:
        RuntimeError: A rank failed, or they were not done in time; with what it printed.
    """
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        file = Path(folder, "measured.json")
        program, processes = [sys.executable, "-m", module, *arguments, f"--rank-of={file}"], []
        logs = [stack.enter_context(Path(folder, f"{m}").open("w+")) for m in range(n * ranks)]
        machines = stack.enter_context(cluster(n, bandwidth))
        for m in range(n * ranks):
            process = subprocess.Popen(
                ["ip", "netns", "exec", machines[m // ranks], *program],
                cwd=ROOT,
                env=environment(m, n * ranks),
                stdin=subprocess.DEVNULL,
                stdout=logs[m],
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            processes.append(process)
            stack.callback(process.wait)
            stack.callback(process.kill)
        failed = _first_failure(processes, timeout)
        if failed is not None:
            logs[failed].seek(0)
            raise RuntimeError(f"rank {failed} did not finish:\n{logs[failed].read()[-4000:]}")
        return json.loads(file.read_text())


def environment(rank: int, size: int, job: int = 0) -> dict[str, str]:
    """Return the variables of a rank in a `cluster`, in which several jobs may run."""
    return {
        **os.environ,
        "RANK": str(rank),
        "WORLD_SIZE": str(size),
        "MASTER_ADDR": address(0),
        "MASTER_PORT": str(_PORT + job),
        "GLOO_SOCKET_IFNAME": _LINK,
        "TP_SOCKET_IFNAME": _LINK,
        "OMP_NUM_THREADS": "1",
        "HF_HUB_OFFLINE": "1",  # a namespace reaches only its peers
    }


def _first_failure(processes: Sequence[subprocess.Popen[bytes]], timeout: float) -> int | None:
    """Wait for all; return the rank that failed first, or that is not done at the end."""
    deadline = time.monotonic() + timeout
    while True:
        states = [process.poll() for process in processes]
        for rank, state in enumerate(states):
            if state or (state is None and time.monotonic() > deadline):
                return rank
        if None not in states:
            return None
        time.sleep(0.05)
