"""Starts one job on network namespaces, with the commands that a user types on a cluster."""

import os
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks import network
from benchmarks.common.launchers import ROOT, Run, execute

LAUNCHERS = ("horovodrun", "deepspeed", "torchrun", "mpirun")
HOSTS = network.address(0), network.address(1)
VISION = Path(sys.prefix, "torchvision")
_SSH = """#!/bin/bash
# Stands for ssh between the namespaces. A host is named by its address, so that the name resolves.
while [[ $1 != 10.0.0.* ]]; do shift; done
host=$1 && shift
while [[ $1 == -* ]]; do shift 2; done
namespace=${NAMESPACES%-*}-$((${host##*.} - 1))
exec ip netns exec "$namespace" unshare --uts bash -c "hostname $host; PATH=${0%/*}:\\$PATH; $*"
"""


def shell(block: str, timeout: float = 480, port: int = 0, **environment: str) -> Run:
    """Run commands as the reader of docs/recipes.md does, after its setup."""
    paths = [str(ROOT), str(VISION), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment["PYTHONPATH"] = os.pathsep.join(paths)
    return execute(["bash", "-ec", block], timeout, environment, port)


def write_ssh(folder: Path, nodes: Sequence[str]) -> dict[str, str]:
    """Write `folder/ssh`, which runs a command on a node; return the variables that it needs."""
    (folder / "ssh").write_text(_SSH)
    (folder / "ssh").chmod(0o755)
    return {"NAMESPACES": nodes[0], "GLOO_SOCKET_IFNAME": "eth0"}


def on_nodes(lines: Sequence[str], folder: Path, timeout: float, **environment: str) -> Run:
    """Run the m-th command on node m, with NODE=m. `environment` includes that of `write_ssh`."""
    script = [
        f"NODE={m} {folder}/ssh {network.address(m)} {shlex.quote(line)} & pids+=($!)"
        for m, line in enumerate(lines)
    ]
    script.append('for pid in "${pids[@]}"; do wait $pid; done')
    return shell("\n".join(script), timeout, HF_HUB_OFFLINE="1", **environment)


def commands(launcher: str, program: str, folder: Path, nodes: int, ranks: int) -> list[str]:
    """Return the command of each node, or of the first alone where it starts the others by ssh.

    `program` is a script with its arguments, and `ranks` is the number on each node.
    """
    hosts = [network.address(m) for m in range(nodes)]
    slots = f"-np {nodes * ranks} -H {','.join(f'{host}:{ranks}' for host in hosts)}"
    if launcher == "horovodrun":
        options = "--network-interface eth0 --disable-cache --start-timeout 300"
        return [f"horovodrun --gloo {slots} {options} python {program}"]
    if launcher == "mpirun":
        options = "--bind-to none --mca btl_tcp_if_include eth0 -x PATH -x PYTHONPATH"
        return [f"mpirun {slots} {options} python {program}"]
    if launcher == "torchrun":
        start = f"torchrun --nnodes {nodes} --nproc-per-node {ranks}"
    else:
        (folder / "hosts").write_text("".join(f"{host} slots={ranks}\n" for host in hosts))
        start = f"deepspeed --no_ssh --no_local_rank --hostfile {folder}/hosts"
    return [f"{start} --node_rank {m} --master_addr {hosts[0]} {program}" for m in range(nodes)]


def launch(launcher: str, nodes: Sequence[str], folder: Path, program: str, ranks: int) -> None:
    """Run a script on so many ranks in each namespace of `network.cluster`."""
    lines = commands(launcher, program, folder, len(nodes), ranks)
    environment = write_ssh(folder, nodes)
    on_nodes(lines, folder, 540, **environment).checked()
