"""Under ``consensus-opt run``, streaming falls back where it would lose, in each engine."""

import sys
from pathlib import Path

import pytest

from tests.prefix import RUN
from tests.prefix.test_launchers import BIN, lines_of, output_of

MODULE = "tests.prefix.fall_back_applications"
PYTHON = [sys.executable, "-m", MODULE]
STREAMING = [*RUN, "--method=controlled_streaming", "--"]
DIFFER = "falls back on quantized gradients in place of local steps, because the workers' data"


def test_ddp(tmp_path: Path) -> None:
    said = lines_of(output_of(*STREAMING, *PYTHON, "ddp", tmp_path))
    assert "falls back" not in said["shuffled"]
    assert said["sorted"].count(DIFFER) == 1
    assert said["frozen"].count("as ReLoRA does") == 1
    assert said["two optimizers"].count("by a trust ratio, as LARS does") == 1


@pytest.mark.horovod
def test_horovod(tmp_path: Path) -> None:
    launcher = BIN / "horovodrun", "--gloo", "-np", 2, "-H", "localhost:2"
    said = lines_of(output_of(*STREAMING, *launcher, *PYTHON, "horovod", tmp_path))
    assert said["sorted"].count(DIFFER) == 1


@pytest.mark.deepspeed
def test_deepspeed(tmp_path: Path) -> None:
    launcher = BIN / "torchrun", "--standalone", "--nproc-per-node", 2, "-m", MODULE
    said = lines_of(output_of(*STREAMING, *launcher, "deepspeed", tmp_path))
    assert "falls back" not in said["offload"]
    assert said["frozen"].count("as ReLoRA does") == 1
    assert said["sorted"].count(DIFFER) == 1
