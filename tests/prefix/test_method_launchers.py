"""``consensus-opt run --method`` before real launchers and frameworks."""

import os
import re
import sys
from pathlib import Path

import pytest

from consensus_opt import consensus_control
from consensus_opt.prefix.options import Options
from tests.prefix import RUN
from tests.prefix.test_launchers import BIN, START, lines_of, output_of
from tests.support.thoroughness import long

PYTHON = [sys.executable, "-m", "tests.prefix.applications_with_method"]
DPPF = "--method=dppf(2, lam=0.01)"


def assert_no_warning(output: str) -> None:
    for text in (
        "no effect",
        "falls back",
        "Training ended",
        "Training goes on",
        "never formed",
        "bitwise identical",
    ):
        assert text not in output, output


def test_trainer_and_lightning_tell_their_last_step(tmp_path: Path) -> None:
    output = output_of(*RUN, DPPF, *PYTHON, "frameworks", tmp_path)
    said = lines_of(output)
    assert all(f"{START} (backend gloo) with dppf" in e for e in said.values())
    last_steps = {"Trainer": 4, "Lightning": 6, "Lightning resumes": 12, "two optimizers": 7}
    for name, step in last_steps.items():
        assert f"Step {step} averages the workers" in said[name]
    assert re.search(r"ended at step 4\..*\n.*Time: 2 steps", output)
    assert_no_warning(output)


def test_accelerate_accumulates_and_one_rank_skips_a_step(tmp_path: Path) -> None:
    output = output_of(*RUN, "--method=dppf(2)", "--total-steps=7", *PYTHON, "accelerate", tmp_path)
    assert "The workers' radius was" in output
    assert_no_warning(output)


@pytest.mark.horovod
def test_nodes_of_several_ranks_fall_back_to_horovod(tmp_path: Path) -> None:
    flags = DPPF, "--total-steps=3", "--replica-size=2"
    launcher = BIN / "horovodrun", "--gloo", "-np", 4, "-H", "localhost:4"
    output = output_of(*RUN, *flags, *launcher, *PYTHON, "behind_firewall", tmp_path)
    assert "rounds go through Horovod" in output
    assert_no_warning(output)


@pytest.mark.horovod
@pytest.mark.parametrize(
    "method", [pytest.param("dppf(4, lam=0.01)", marks=long), "gossip_sgd(ring)"]
)
def test_after_horovods_join_all_ranks_have_the_present_mean(method: str, tmp_path: Path) -> None:
    launcher = BIN / "horovodrun", "--gloo", "-np", 2, "-H", "localhost:2"
    command = *launcher, *PYTHON, "uneven_horovod", tmp_path
    output = output_of(*RUN, f"--method={method}", "--total-steps=100", *command)
    assert "with AdamW ended" in output
    assert "falls back" not in output


@pytest.mark.horovod
def test_the_common_model_and_the_scripts_hooks_outlive_a_reset_of_horovod(tmp_path: Path) -> None:
    (discover := tmp_path / "discover.sh").write_text(
        "#!/bin/sh\necho localhost:1\necho 127.0.0.1:1\n"
    )
    discover.chmod(0o755)
    launcher = BIN / "horovodrun", "--gloo", "-np", 2, "--host-discovery-script", discover
    command = *launcher, *PYTHON, "elastic_horovod", tmp_path
    output = output_of(*RUN, DPPF, "--total-steps=15", *command)
    assert "After step 7, training goes on with dppf" in output
    assert "falls back" not in output


@pytest.mark.mpi
@pytest.mark.horovod
@long
def test_horovod_takes_local_steps_under_mpirun(tmp_path: Path) -> None:
    flags = DPPF, "--total-steps=7", f"--records={tmp_path}/run.jsonl"
    output = output_of(*RUN, *flags, "mpirun", "-n", 2, *PYTHON, "horovod", tmp_path)
    assert output.count("with dppf") == 2
    assert {each.name for each in tmp_path.glob("*.jsonl")} == {"run.jsonl", "run_1.jsonl"}
    assert_no_warning(output)


@pytest.mark.deepspeed
def test_the_options_survive_the_list_that_deepspeed_gives_to_srun(tmp_path: Path) -> None:
    for name in "srun", "sinfo":
        (tmp_path / name).write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
        (tmp_path / name).chmod(0o755)
    (hosts := tmp_path / "hosts").write_text("first slots=1\nsecond slots=1\n")
    options = "--launcher=slurm", "--no_ssh_check", "--master_addr=first", f"--hostfile={hosts}"
    flags = "--method", 'consensus_control("ring", 0.5)', "--replica-size=2"
    path = f"{tmp_path}:{os.environ['PATH']}"
    output = output_of(*RUN, *flags, BIN / "deepspeed", *options, "train.py", PATH=path)
    (listed,) = [line for line in output.splitlines() if line.startswith("--export=")]
    variables = dict(each.partition("=")[::2] for each in listed.split(","))
    found = Options.parse(variables["PYTHON_CONSENSUS_OPT"])
    assert (found.method, found.replica_size) == (consensus_control("ring", 0.5), 2)
