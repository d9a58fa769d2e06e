"""``consensus-opt run --method auto`` before real launchers and frameworks, with a given link."""

import re
import sys
from pathlib import Path

import pytest

from tests.prefix import RUN
from tests.prefix.test_launchers import BIN, lines_of, output_of

MODULE = "tests.prefix.auto_applications"
PYTHON = [sys.executable, "-m", MODULE]
AUTO = [*RUN, "--method=auto(link=15)", "--"]
THERE_AND_BACK = ["controlled_streaming", "quantized_gradients"]


def choices(lines: str) -> list[str]:
    return re.findall(r"chooses --method '(\w+)", lines)


def assert_whole_job_and_resume(said: dict[str, str]) -> None:
    assert choices(said["a whole job"]) == THERE_AND_BACK
    assert "so the workers take local steps" in said["a whole job"]
    assert "It keeps --method 'controlled_streaming(" in said["a resume"]
    assert choices(said["a resume"]) == ["quantized_gradients"]


def test_ddp(tmp_path: Path) -> None:
    said = lines_of(output_of(*AUTO, *PYTHON, "ddp", tmp_path))
    assert_whole_job_and_resume(said)
    for name in "LARC", "a nameless trust ratio":
        assert "with LARS: --method 'auto(max_gap=0.5)' allows local steps" in said[name]
    assert choices(said["SGD in a trainer"]) == ["controlled_streaming"]
    assert choices(said["replays"]) == THERE_AND_BACK
    assert "falls back on quantized gradients" in said["join"]


@pytest.mark.horovod
def test_horovod(tmp_path: Path) -> None:
    launcher = BIN / "horovodrun", "--gloo", "-np", 2, "-H", "localhost:2"
    said = lines_of(output_of(*AUTO, *launcher, *PYTHON, "horovod", tmp_path))
    assert_whole_job_and_resume(said)
    assert choices(said["join"])[:1] == ["controlled_streaming"]


@pytest.mark.deepspeed
def test_deepspeed(tmp_path: Path) -> None:
    launcher = BIN / "torchrun", "--standalone", "--nproc-per-node", 2, "-m", MODULE
    said = lines_of(output_of(*AUTO, *launcher, "deepspeed", tmp_path))
    assert_whole_job_and_resume(said)
    assert choices(said["Accelerate's block"]) == ["controlled_streaming"]


def test_trainer_and_lightning(tmp_path: Path) -> None:
    said = lines_of(output_of(*AUTO, *PYTHON, "frameworks", tmp_path))
    for name, last_step in ("Trainer", 24), ("Lightning", 16):
        assert choices(said[name]) == ["controlled_streaming"]
        assert f"Step {last_step} averages the workers" in said[name]
    for name in "our Trainer", "our strategy":
        assert choices(said[name]) == ["controlled_streaming"]
    for name in "Trainer resumes", "ours resumes":
        assert "It keeps --method 'controlled_streaming(" in said[name]
