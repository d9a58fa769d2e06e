"""Starts one job on two network namespaces, with the command that a user types on a cluster."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.common.launchers import execute, free_port

LAUNCHERS = ("torchrun", "deepspeed", "horovodrun", "mpirun")
HOSTS = ("10.0.0.1", "10.0.0.2")
_BIN = Path(sys.executable).parent
_SSH = """#!/bin/bash
# Stands for ssh between the namespaces. A host is named by its address, so that the name resolves.
while [[ $1 != 10.0.0.* ]]; do shift; done
host=$1 && shift
while [[ $1 == -* ]]; do shift 2; done
namespace=${NAMESPACES%-*}-$((${host##*.} - 1))
exec ip netns exec "$namespace" unshare --uts bash -c "hostname $host; PATH=${0%/*}:\\$PATH; $*"
"""


def write_ssh(folder: Path, nodes: Sequence[str]) -> dict[str, str]:
    """Write `folder/ssh`, which runs a command on one of `HOSTS`; return the variables it needs."""
    (folder / "ssh").write_text(_SSH)
    (folder / "ssh").chmod(0o755)
    return {"NAMESPACES": nodes[0], "GLOO_SOCKET_IFNAME": "eth0"}


def launch(
    launcher: str,
    nodes: Sequence[str],
    folder: Path,
    module: str,
    arguments: Sequence[str],
    ranks: int = 2,
) -> None:
    """Run a module on so many ranks in each of the two namespaces of `network.cluster`."""
    (folder / "hostfile").write_text("".join(f"{host} slots={ranks}\n" for host in HOSTS))
    port, environment = free_port(), write_ssh(folder, nodes)

    def run(host: str, line: Sequence[str]) -> None:
        execute([str(folder / "ssh"), host, shlex.join(line)], 540, environment, port).checked()

    lines = _commands(launcher, folder / "hostfile", port, module, arguments, ranks)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run, HOSTS, lines))


def _commands(
    launcher: str, hostfile: Path, port: int, module: str, arguments: Sequence[str], ranks: int
) -> list[list[str]]:
    """Return the command of each node, or of the first alone where it starts the other by ssh."""
    program = [sys.executable, "-m", module, *arguments]
    if launcher == "mpirun":
        options = [
            "--bind-to",
            "none",
            "--mca",
            "btl",
            "self,vader,tcp",
            "--mca",
            "btl_tcp_if_include",
            "eth0",
        ]
        return [["mpirun", "-n", str(2 * ranks), "--hostfile", str(hostfile), *options, *program]]
    if launcher == "horovodrun":
        options = [
            "--gloo",
            "-np",
            str(2 * ranks),
            "--network-interface",
            "eth0",
            "--disable-cache",
            "--start-timeout",
            "300",
        ]
        return [[str(_BIN / launcher), *options, "--hostfile", str(hostfile), *program]]
    options = [f"--master_addr={HOSTS[0]}", f"--master_port={port}"]
    if launcher == "torchrun":
        options += ["--nnodes=2", f"--nproc-per-node={ranks}"]
    else:
        options += ["--no_ssh", "--no_local_rank", f"--hostfile={hostfile}"]
    start = [str(_BIN / launcher), *options]
    return [[*start, f"--node_rank={node}", "--module", module, *arguments] for node in (0, 1)]
