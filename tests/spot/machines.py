"""Machines with their own names, links and disks, which can be lost and replaced."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from benchmarks import network
from benchmarks.common.launchers import ROOT
from tests.prefix import RUN
from tests.prefix.test_launchers import PDSH
from tests.support.preload import FRESH

_SSH = """#!/bin/bash
# Stands for ssh. Each machine has its own disk at the same path, and knows the others' names.
while [[ $1 != host[1-9] ]]; do shift; done
host=$1 && shift
while [[ $1 == -* ]]; do shift 2; done
exec ip netns exec {stem}-$((${{host#host}} - 1)) unshare --uts bash -c "hostname $host
mount --bind {folder}/names /etc/hosts && mount --bind {folder}/$host {folder}/home || exit
cd {folder}/home; $*"
"""
_SECONDS = 300


def command_on_page(word: str) -> str:
    """Return the block of docs/spot.md with this word, for machines of one rank."""
    blocks = re.findall(r"^```bash\n(.*?)^```", (ROOT / "docs/spot.md").read_text(), re.M | re.S)
    (block,) = (each for each in blocks if word in each)
    return re.sub(r"\b(8|16)\b", lambda ranks: str(int(ranks[0]) // 8), block)


class Machines:
    """They are called host1, host2 and so on, and all they print goes to one log."""

    def __init__(self, folder: Path, namespaces: Sequence[str], **variables: str) -> None:
        self.folder = folder
        self._namespaces = {f"host{m + 1}": each for m, each in enumerate(namespaces)}
        self._started: list[subprocess.Popen[bytes]] = []
        names = [f"{network.address(m)} {host}" for m, host in enumerate(self._namespaces)]
        (folder / "names").write_text("\n".join(["127.0.0.1 localhost", *names, ""]))
        for name in "bin", "home", *self._namespaces:
            (folder / name).mkdir()
        (folder / "log").touch()
        stem = namespaces[0].rpartition("-")[0]
        self.add_program("ssh", _SSH.format(stem=stem, folder=folder))
        self.add_program("pdsh", PDSH)
        self.add_program("consensus-opt", f"#!{sys.executable}\n{RUN[2]}\n")
        paths = folder / "bin", Path(sys.executable).parent, os.environ["PATH"]
        self.variables = os.environ | FRESH | variables
        self.variables |= {"PATH": os.pathsep.join(map(str, paths)), "PYTHONPATH": str(ROOT)}
        self.variables |= {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1"}
        self.variables |= {"PYTHONUNBUFFERED": "1", "HF_HUB_OFFLINE": "1"}

    def add_program(self, name: str, text: str) -> None:
        (self.folder / "bin" / name).write_text(text)
        (self.folder / "bin" / name).chmod(0o755)

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text(errors="replace")

    def start(self, host: str, command: str) -> subprocess.Popen[bytes]:
        """Type a command on a machine."""
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                [self.folder / "bin" / "ssh", host, command],
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + _SECONDS
        while not condition():
            is_running = any(each.poll() is None for each in self._started)
            assert (is_running and time.monotonic() < deadline) or condition(), self.log[-8000:]
            time.sleep(0.1)

    def wait_for(self, pattern: str, since: int = 0) -> None:
        """Wait until the log has this text, after so many characters."""
        self.wait_until(lambda: re.search(pattern, self.log[since:]))

    def status_of(self, process: subprocess.Popen[bytes]) -> int:
        self.wait_until(lambda: process.poll() is not None)
        return process.returncode

    def wait_inside_save(self, file: Path) -> int:
        """Make a file a pipe that nobody empties; return its descriptor once a save fills it."""
        file.parent.mkdir(exist_ok=True)
        os.mkfifo(file)
        pipe = os.open(file, os.O_RDONLY | os.O_NONBLOCK)

        def is_written() -> bool:
            with suppress(BlockingIOError):
                return bool(os.read(pipe, 1))
            return False

        self.wait_until(is_written)
        return pipe

    def set_link(self, host: str, state: str) -> None:
        """Set a machine's port of the switch "up" or "down"."""
        stem, _, number = self._namespaces[host].rpartition("-")
        subprocess.run(
            ["ip", "-n", f"{stem}-switch", "link", "set", f"w{number}", state], check=True
        )

    def vanish(self, host: str) -> None:
        """Take a machine away so that no connection is closed, and wait until it is named."""
        since = len(self.log)
        self.set_link(host, "down")
        network.send_signal([self._namespaces[host]], signal.SIGSTOP)
        self.wait_for(
            rf"consensus_opt: The machine {host} \(10.0.0.{host[-1]}, .*\) is lost", since
        )

    def replace(self, host: str) -> None:
        """Kill a machine's processes, and put one with an empty disk in its place."""
        for number in signal.SIGSTOP, signal.SIGKILL:
            network.send_signal([self._namespaces[host]], number)
        shutil.rmtree(self.folder / host)
        (self.folder / host).mkdir()
        self.set_link(host, "up")

    def collect(self) -> None:
        for each in self._started:
            each.wait()


@contextmanager
def rented(folder: Path, count: int, bandwidth: float, **variables: str) -> Iterator[Machines]:
    """Yield machines whose links carry so many bytes a second; all their processes end after it."""
    folder.mkdir(exist_ok=True)
    with ExitStack() as afterwards, network.cluster(count, bandwidth) as namespaces:
        machines = Machines(folder, namespaces, **variables)
        afterwards.callback(machines.collect)
        yield machines
