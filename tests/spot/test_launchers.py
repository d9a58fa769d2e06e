"""The other ways of docs/spot.md to go on after a loss. Only a long run has time for them."""

import re
from pathlib import Path

import pytest

from consensus_opt.backends.lifelines import PATIENCE
from tests.benchmarks.test_network import as_root  # noqa: F401
from tests.spot.machines import command_on_page, rented
from tests.spot.test_lost_machines import BANDWIDTH, START, held_out_loss
from tests.support.thoroughness import long

pytestmark = [pytest.mark.usefixtures("as_root"), long]
VARIABLES = {PATIENCE: "5", "HOROVOD_CYCLE_TIME": "8"}


def test_torchrun_goes_on_with_fewer_machines(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    command = command_on_page("torchrun").replace("--nnodes 2", "--nnodes 2:3")
    script = f"-m tests.spot.trainer --max_steps 90 --save_steps 30 --output_dir {shared}"
    command = command.replace("train.py --output_dir run --save_on_each_node", script)
    with rented(tmp_path, 3, BANDWIDTH, **VARIABLES) as machines:
        *jobs, _ = (machines.start(f"host{m}", command) for m in (1, 2, 3))
        machines.wait_until((shared / "checkpoint-30" / "trainer_state.json").exists)
        machines.vanish("host3")
        before = machines.log
        assert [machines.status_of(each) for each in jobs] == [0, 0]
    assert "of 3 begins from None" in before
    assert machines.log.count(f"of 2 begins from {shared}/checkpoint-30") == 2
    assert len(re.findall(START, machines.log)) == 1
    assert held_out_loss(machines) < 1.3


@pytest.mark.deepspeed
def test_deepspeed_starts_anew_with_another_hostfile(tmp_path: Path) -> None:
    """The machine of worker 0 is lost, and the other one takes its place."""
    command = command_on_page("deepspeed").replace("train.py", "--module tests.spot.zero")
    hostfile = "printf '{} slots=1\\n{} slots=1\\n' > hostfile\n"
    with rented(tmp_path, 3, BANDWIDTH, **VARIABLES) as machines:
        first = machines.start("host2", hostfile.format("host1", "host2") + command)
        machines.wait_until((tmp_path / "host2" / "run" / "latest").exists)
        machines.vanish("host1")
        machines.wait_for("exits with return code")
        machines.replace("host1")  # ssh would have given up by now
        assert machines.status_of(first) != 0
        copy = machines.start("host3", command_on_page("$OTHER").replace("$OTHER", "host2"))
        assert machines.status_of(copy) == 0
        second = machines.start("host2", hostfile.format("host2", "host3") + command)
        assert machines.status_of(second) == 0
    assert machines.log.count("begins at step 30") == 2
    assert machines.log.count("is missing, as after the loss of a disk") == 1
    assert len(re.findall(START, machines.log)) == 2
    assert held_out_loss(machines) < 1.3


@pytest.mark.horovod
@pytest.mark.parametrize("method", ["auto", "quantized_gradients"])
def test_horovod_goes_on_with_machines_of_two_ranks(method: str, tmp_path: Path) -> None:
    """One machine vanishes, and then the discovery drops another, which still answers."""
    command = command_on_page("horovodrun").replace("--method auto", f"--method {method}")
    command = command.replace("-np 2 ", "-np 6 ").replace("10 60", "900 900")
    command = command.replace("train.py", "-m tests.spot.elastic_horovod 16")
    with rented(tmp_path, 3, BANDWIDTH, **VARIABLES) as machines:
        hosts = tmp_path / "host1" / "hosts"
        hosts.write_text("host1:2\nhost2:2\nhost3:2\n")
        (tmp_path / "host1" / "discover.sh").write_text("#!/bin/sh\ncat hosts\n")
        (tmp_path / "host1" / "discover.sh").chmod(0o755)
        job = machines.start("host1", command)
        machines.wait_for("of 6 ends epoch 3")
        machines.vanish("host3")
        machines.replace("host3")
        machines.wait_for("of 4 ends epoch")
        hosts.write_text("host1:2\n")
        assert machines.status_of(job) == 0
    assert "Training starts on 3 workers of 2 ranks" in machines.log
    assert "of 2 ends epoch 15" in machines.log
    assert held_out_loss(machines) < 1.3


@pytest.mark.mpi
def test_mpirun_ends_with_an_error(tmp_path: Path) -> None:
    options = f"-n 2 -H host1,host2 --bind-to none -x PYTHONPATH -x PATH -x {PATIENCE}"
    with rented(tmp_path, 2, 1e8, **VARIABLES) as machines:
        job = machines.start("host1", f"mpirun {options} python -m tests.spot.over_mpi")
        machines.wait_for("step 40")
        machines.vanish("host2")
        machines.replace("host2")  # ssh would have given up by now
        assert machines.status_of(job) != 0
