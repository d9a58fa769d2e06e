"""The README's scripts run with their commands, and its figures are those of the kept runs."""

import re
import shlex
import shutil
from pathlib import Path

import pytest
import torch

from benchmarks.common import store
from benchmarks.common.launchers import ROOT, free_port
from benchmarks.nodes.launch import shell
from benchmarks.race import report
from consensus_opt.cli.cluster import Cluster

README = (ROOT / "README.md").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher",
    [
        "torchrun",
        pytest.param("horovodrun", marks=pytest.mark.horovod),
        pytest.param("deepspeed", marks=pytest.mark.deepspeed),
        pytest.param("mpirun", marks=pytest.mark.mpi),
    ],
)
def test_a_script_saves_a_model_that_has_learned(launcher: str, tmp_path: Path) -> None:
    if launcher == "torchrun":
        (tmp_path / "train.py").write_text(
            *re.findall(r"^```python\n(.*?)^```", README, re.M | re.S)
        )
        (command,) = re.findall(r"^`(torchrun .*?)`", README, re.M)
    else:
        (script,) = (ROOT / name for name in re.findall(rf"\[`{launcher}`\]\((.*?)\)", README))
        shutil.copytree(script.parent, tmp_path, dirs_exist_ok=True)
        (command,) = re.findall(r"^\$ (.*)", script.read_text(), re.M)
    port = free_port()
    command = re.sub("^deepspeed", f"deepspeed --master_port {port}", command)
    output = shell(f"cd {shlex.quote(str(tmp_path))} && {command}", port=port).checked().output
    assert "with auto" in output
    weight = torch.load(tmp_path / "model.pt")["weight"]
    assert weight.dist(torch.eye(64)) < 4  # 9 at the start


def test_the_headline_is_that_of_the_stored_runs() -> None:
    headline = report.headline(store.read(report.KEPT))
    assert f"\n\n{headline}\n\n" in "\n".join(README.splitlines()[:35])


def test_the_examples_give_the_range_of_streamings_bytes() -> None:
    results = (ROOT / "docs" / "results.md").read_text()
    shares = [int(each) for each in re.findall(r"\| 1/(\d+); \d+% \|", results)]
    assert f"1/{min(shares)} to 1/{max(shares)} of" in (ROOT / "examples" / "README.md").read_text()


@pytest.mark.parametrize(
    ("params", "step"),
    [(25_600_000, 0.07), (86_600_000, 0.13), (124_000_000, 0.4)],
    ids=["ResNet-50", "ViT-B", "GPT-2"],
)
def test_a_fast_network_gains_as_little_as_the_limits_say(params: int, step: float) -> None:
    assert "from about 25 Gbit/s on, about a tenth or less" in README
    cluster = Cluster(4, 8, 25e9 / 8, 50e-6)
    fp16 = max(step, step / 3 + cluster.all_reduce(2 * params))
    assert step > 0.85 * fp16
