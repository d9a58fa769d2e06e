"""A job ends soon after its last line, and after Ctrl-C."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.preload import FORKED

PROGRAM = """
import sys, time, torch, torch.distributed as dist
from consensus_opt import ConsensusOptimizer, local_sgd
rank, how, store = int(sys.argv[1]), sys.argv[2], sys.argv[3]
dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
model = torch.nn.Linear(3, 1)
optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), local_sgd(1))
optimizer.step()
print("trained", flush=True)
if how == "interrupted" and rank == 1:
    time.sleep(60)
if how == "interrupted":
    optimizer.step()
"""


@pytest.mark.parametrize("how", ["normal", "interrupted"])
def test_R095_a_job_ends_soon_after_its_last_line_and_after_ctrl_c(
    how: str, tmp_path: Path
) -> None:
    """On Ctrl-C rank 1 sleeps, and rank 0 waits for it inside of a round."""
    script = tmp_path / "script.py"
    script.write_text(PROGRAM)
    ranks = [
        subprocess.Popen(
            [sys.executable, script, str(rank), how, str(tmp_path / "store")],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            env={**os.environ, "OMP_NUM_THREADS": "1", **(FORKED if rank else {})},
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
        )
        for rank in range(2)
    ]
    try:
        for rank in ranks:
            assert rank.stdout is not None
            assert rank.stdout.readline() == "trained\n"
        if how == "interrupted":
            time.sleep(0.5)
            for rank in ranks:
                rank.send_signal(signal.SIGINT)
        codes = [rank.wait(30) for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
    assert all(code == 0 for code in codes) == (how == "normal")
