"""Real launchers inside each other, and inside a container that has exported ``RANK``."""

import sys

import pytest

from benchmarks.common import launchers

RANK = """
import sys
from consensus_opt.backends.detect import find_transport
from consensus_opt.integrations.environment import init_process_group, local_rank

local = local_rank()
for backend in sys.argv[1:]:
    if backend == "torch":
        init_process_group(timeout=100)
    found = find_transport(100)
    sys.stdout.write(f"{backend}: rank {found.rank} of {found.size}, local rank {local}\\n")
"""
PYTHON = [sys.executable, "-c", RANK]
pytestmark = pytest.mark.mpi


def test_R240_mpirun_in_a_container_starts_one_job() -> None:
    exported = {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0"}
    run = launchers.execute(["mpirun", "-n", "2", *PYTHON, "mpi", "torch"], 150, exported).checked()
    for rank in range(2):
        assert f"mpi: rank {rank} of 2, local rank {rank}" in run.output
        assert f"torch: rank {rank} of 2, local rank {rank}" in run.output


def test_mpirun_starts_one_torchrun_for_each_node() -> None:
    options = f"--nnodes=2 --master-addr=127.0.0.1 --master-port={launchers.free_port()}"
    torchrun = f'exec "$0" -m torch.distributed.run {options} --node-rank=$OMPI_COMM_WORLD_RANK'
    line = ["mpirun", "-n", "2", "sh", "-c", f'{torchrun} --no-python "$0" "$@"', *PYTHON, "torch"]
    run = launchers.execute(line, 150).checked()
    for rank in range(2):
        assert f"rank {rank} of 2, local rank 0" in run.output
