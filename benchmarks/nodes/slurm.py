"""A Slurm cluster in two network namespaces, which ends with them; needs slurmctld and slurmd."""

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from benchmarks.nodes.launch import HOSTS

# Nothing outside the namespaces can reach the daemons, so they go without authentication.
_CONFIGURATION = """ClusterName=namespaces
SlurmctldHost=node0({hosts[0]})
AuthType=auth/none
CredType=cred/none
ProctrackType=proctrack/linuxproc
SlurmdParameters=config_overrides
ReturnToService=2
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n
TmpFS={folder}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
NodeName=node[0-1] NodeAddr={hosts[0]},{hosts[1]} CPUs=2
PartitionName=all Nodes=ALL Default=YES
"""


def start(nodes: Sequence[str], folder: Path) -> dict[str, str]:
    """Start the daemons; return the variables with which `sbatch` finds them, and waits."""
    folder.mkdir()
    (folder / "slurm.conf").write_text(_CONFIGURATION.format(hosts=HOSTS, folder=folder))
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # unused; detection would fail
    variables = {"SLURM_CONF": str(folder / "slurm.conf"), "SBATCH_WAIT": "1"}
    for node, daemon in (0, "slurmctld"), (0, "slurmd"), (1, "slurmd"):
        line = f"hostname node{node}; {daemon} -L {folder}/{daemon}-{node}.log"
        inside = ["ip", "netns", "exec", nodes[node], "unshare", "--uts"]
        subprocess.run([*inside, "sh", "-c", line], env=os.environ | variables, check=True)
    return variables | {"OMPI_MCA_btl_tcp_if_include": "eth0"}
