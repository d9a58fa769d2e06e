"""What the launchers export to other nodes. In place of pdsh, a script records its command."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from consensus_opt.prefix import command as run_command
from tests.prefix import RUN
from tests.support.preload import FRESH

pytestmark = pytest.mark.deepspeed

DEEPSPEED = "deepspeed --hostfile hosts --no_ssh_check --master_addr 127.0.0.1 train.py"
ACCELERATE = (
    "accelerate launch --use_deepspeed --deepspeed_hostfile hosts --num_machines 2 "
    "--num_processes 2 --machine_rank 0 --main_process_ip 127.0.0.1 --main_process_port 0 train.py"
)


def exported_by_killed(command: str, folder: Path, **variables: str) -> dict[str, str]:
    """Run a launcher in a process group of its own, which is killed when it starts the nodes."""
    home = folder / "home"
    home.mkdir(exist_ok=True)
    (folder / "hosts").write_text("127.0.0.1 slots=1\n127.0.0.2 slots=1\n")
    for name, script in {"ssh": "true", "pdsh": 'echo "$@" > recorded; kill -KILL 0'}.items():
        (home / name).write_text(f"#!/bin/sh\n{script}\n")
        (home / name).chmod(0o755)
    variables |= {"PATH": f"{home}:{os.environ['PATH']}", "HOME": str(home), **FRESH}
    variables |= {"DS_ACCELERATOR": "cpu", "PYTHONPATH": str(Path(__file__).parents[2])}
    line = [*RUN, "--total-steps=8", *command.split()]
    ended = subprocess.run(line, cwd=folder, env=variables, start_new_session=True, timeout=300)
    assert ended.returncode == -signal.SIGKILL
    return dict(re.findall(r"export (\w+)=([^;]*);", (folder / "recorded").read_text()))


def test_a_killed_accelerate_leaves_the_users_files_as_they_were(tmp_path: Path) -> None:
    (tmp_path / "home").mkdir()
    files = {
        tmp_path / "home" / ".deepspeed_env": "FIRST=home\nSECOND=home",
        tmp_path / ".deepspeed_env": "SECOND=project",
    }
    for path, text in files.items():
        path.write_text(text)
    found = exported_by_killed(ACCELERATE, tmp_path)
    assert {path: path.read_text() for path in files} == files
    assert (found["FIRST"], found["SECOND"]) == ("home", "project")
    assert found["ACCELERATE_USE_DEEPSPEED"] == "true"
    assert found["PYTHON_CONSENSUS_OPT"] == "replica-size=auto+total-steps=8"
    assert run_command._SITE in found["PYTHONPATH"]
    assert "DS_ENV_FILE" not in found


def test_lines_of_the_users_file_do_not_hide_the_commands_variables(tmp_path: Path) -> None:
    (tmp_path / "own").write_text("PYTHONPATH=/own\nPYTHON_CONSENSUS_OPT=replica-size=2\n")
    found = exported_by_killed(DEEPSPEED, tmp_path, DS_ENV_FILE="own", GLOO_SOCKET_IFNAME="lo")
    assert found["PYTHONPATH"] == f"{run_command._SITE}:/own"
    assert found["PYTHON_CONSENSUS_OPT"] == "replica-size=auto+total-steps=8"
    assert found["PYTHON_CONSENSUS_OPT_IFNAME"] == "lo"
