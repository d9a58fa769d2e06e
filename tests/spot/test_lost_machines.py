"""The commands of docs/spot.md bring a job to its end, although it loses machines.

A short run loses one machine silently. A long run loses three, with the default patience, and
compares the result with that of a job that was never interrupted.
"""

import os
import re
import time
from pathlib import Path

import pytest

from consensus_opt.backends import lifelines
from tests.benchmarks.test_network import as_root  # noqa: F401
from tests.spot.machines import Machines, command_on_page, rented
from tests.support.thoroughness import LONG

pytestmark = pytest.mark.usefixtures("as_root")
PATIENCE = 45 if LONG else 5
VARIABLES = {"HOROVOD_CYCLE_TIME": "8"} | ({} if LONG else {lifelines.PATIENCE: str(PATIENCE)})
BANDWIDTH = 4e5
"""Quantized gradients take three times as long as a step computes."""
START = r"Training starts on 2 workers .* with auto"
RESET = r"After step (\d+), training goes on with (.+), and the number of workers is 1"


def held_out_loss(machines: Machines) -> float:
    *_, first, second = re.findall(r"held-out loss (\S+)", machines.log)
    assert first == second
    return float(first)


def lose(machines: Machines, host: str, how: str, file: Path) -> None:
    """Lose a machine while it writes this file, or else once it has."""
    if how == "in a save":
        pipe = machines.wait_inside_save(file)
        machines.replace(host)
        os.close(pipe)
        return
    machines.wait_until(file.exists)
    if how == "silently":
        machines.vanish(host)
    machines.replace(host)


def under_torchrun(folder: Path, losses: list[tuple[str, str]], steps: int) -> Machines:
    script = f"-m tests.spot.trainer --max_steps {5 * steps} --save_steps {steps}"
    command = command_on_page("torchrun").replace("train.py", script)
    with rented(folder, 2, BANDWIDTH, **VARIABLES) as machines:
        jobs = {host: machines.start(host, command) for host in ("host1", "host2")}
        saved = 0
        machines.wait_for("Training starts")
        for host, how in losses:
            is_saving = how == "in a save"
            last_file = "optimizer.pt" if is_saving else "trainer_state.json"
            saved += steps
            (other,) = jobs.keys() - {host}
            checkpoint = Path("run", f"checkpoint-{saved}")
            if not is_saving:
                machines.wait_until((folder / other / checkpoint / last_file).exists)
            lose(machines, host, how, folder / host / checkpoint / last_file)
            machines.wait_until((folder / other / checkpoint / "trainer_state.json").exists)
            # With a shared disk or a best model, a loss during a save leaves such a folder.
            (folder / other / "run" / "checkpoint-9999").mkdir(exist_ok=True)
            since = len(machines.log)
            copy = command_on_page("$OTHER").replace("$OTHER", other)
            jobs[host] = machines.start(host, copy + command)
            machines.wait_for(START, since)
            assert machines.log[since:].count(f"of 2 begins from {checkpoint}\n") == 2
            machines.wait_for("It chooses", since)
        assert [machines.status_of(each) for each in jobs.values()] == [0, 0]
    return machines


def test_trainer_under_torchrun_outlives_its_machines(tmp_path: Path) -> None:
    losses = [("host2", "silently"), ("host2", "in a save"), ("host1", "with a reset")]
    steps = 80 if LONG else 15
    interrupted = under_torchrun(tmp_path / "spot", losses if LONG else losses[:1], steps)
    assert held_out_loss(interrupted) < 1.3  # chance gives 2.3
    if LONG:
        whole = under_torchrun(tmp_path / "whole", [], steps)
        assert held_out_loss(interrupted) == pytest.approx(held_out_loss(whole), abs=0.03)


def under_horovodrun(folder: Path, losses: list[tuple[str, str]], epochs: int) -> Machines:
    """The launcher is on host3. After a loss, the other worker goes on alone for a while."""
    command = command_on_page("horovodrun").replace("10 60", "1 2")
    command = command.replace("train.py", f"-m tests.spot.elastic_horovod {epochs}")
    with rented(folder, 3, BANDWIDTH, **VARIABLES) as machines:
        (folder / "host3" / "discover.sh").write_text("#!/bin/sh\necho host1:1; echo host2:1\n")
        (folder / "host3" / "discover.sh").chmod(0o755)
        job = machines.start("host3", command)
        since = 0
        for host, how in losses:
            together = r"of 2 ends epoch (\d+)"
            machines.wait_for(together, since)
            epoch = int(re.findall(together, machines.log)[-1]) + 1
            lose(machines, host, how, folder / host / f"epoch-{epoch}.pt")
            machines.wait_for(RESET, since)
            *_, (step, method) = re.findall(RESET, machines.log)
            assert int(step) >= 20 * epoch
            assert method == "auto"
            since = len(machines.log)
        assert machines.status_of(job) == 0
    return machines


@pytest.mark.horovod
def test_an_elastic_script_under_horovodrun_outlives_its_machines(tmp_path: Path) -> None:
    losses = [("host2", "silently"), ("host1", "in a save"), ("host2", "with a reset")]
    epochs = 24 if LONG else 7
    interrupted = under_horovodrun(tmp_path / "spot", losses if LONG else losses[:1], epochs)
    assert held_out_loss(interrupted) < 1.3
    if LONG:
        whole = under_horovodrun(tmp_path / "whole", [], epochs)
        assert held_out_loss(interrupted) == pytest.approx(held_out_loss(whole), abs=0.03)


def test_a_busy_rank_and_a_stalled_link_are_not_lost(tmp_path: Path) -> None:
    """In the end rank 1 is killed, and rank 0 names it, although its own collective has failed."""
    place = "WORLD_SIZE=2 MASTER_ADDR=host1 MASTER_PORT=29500"
    command = f"{place} consensus-opt run -- python -m tests.spot.waiting {PATIENCE + 2}"
    with rented(tmp_path, 2, 1e5, **VARIABLES) as machines:
        first, _ = (machines.start(f"host{m + 1}", f"RANK={m} {command}") for m in range(2))
        machines.wait_for("step 3")
        machines.set_link("host2", "down")
        time.sleep(30 if LONG else 1.5)
        since = len(machines.log)
        machines.set_link("host2", "up")
        machines.wait_for(r"(step \d+\s+){10}", since)
        machines.replace("host2")
        assert machines.status_of(first) == 1
    assert "is lost" not in machines.log
    assert "The machine host2 (10.0.0.2, rank 1) had left the job" in machines.log


@pytest.mark.parametrize("text", ["0", "1m", "-5", "4.5", "100000"])
def test_a_bad_patience_is_refused(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(lifelines.PATIENCE, text)
    with pytest.raises(ValueError, match=f"PATIENCE is '{text}'; write 2 to 86400 whole seconds"):
        lifelines.patience()
