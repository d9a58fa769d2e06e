"""The commands of docs/recipes.md for one computer work, with a tiny model."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest
import torch
from torch.testing import assert_close

from benchmarks.common.launchers import ROOT, free_port
from benchmarks.nodes import recipes
from consensus_opt.cli import main
from tests.examples.imagenet_worker import run_with_tiny_model
from tests.examples.test_examples import needs_images
from tests.support.harness import run_ranks

pytestmark = needs_images


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    recipes.write_images(folder := tmp_path_factory.mktemp("runs"))
    return folder


@pytest.mark.parametrize(
    ("command", "measured"),
    [
        pytest.param("horovodrun --gloo -np 2", "target", marks=pytest.mark.horovod),
        pytest.param("deepspeed --num_accelerators", "push", marks=pytest.mark.deepspeed),
        pytest.param(r"mpirun -n 4 \\", "target", marks=pytest.mark.mpi),
    ],
    ids=["resnet", "vit", "ring"],
)
def test_a_recipe_resumes_exports_and_reports(runs: Path, command: str, measured: str) -> None:
    block, port = recipes.commands(command, runs), free_port()
    block = block.replace("examples/imagenet.py", "tests/examples/imagenet_worker.py")
    block = re.sub("^deepspeed", f"deepspeed --master_port {port}", block)
    output, out = recipes.shell(block, port=port).checked().output, recipes.output_folder(block)

    def model(folder: str) -> dict[str, torch.Tensor]:
        return torch.load(out / folder / "model.pt")

    assert output.count("resuming after epoch 1") == 2, "the method, and the baseline"
    assert_close(model("."), model("whole"), rtol=0, atol=0)
    assert not list(out.glob("baseline/rounds-*"))
    assert len([*out.glob("step-*"), *out.glob("odd"), *out.glob("even")]) == 2
    if "deepspeed" not in command:  # SGD is linear, so averaging parameters is averaging gradients
        assert_close(model("baseline"), model("every_step"))
    record = json.loads((out / "rounds-1.jsonl").read_text().splitlines()[-1])
    assert record[measured] > 0

    evaluate, report = recipes.commands(f"runs/{out.name}/model.pt", runs).splitlines()
    (exported,) = run_ranks(1, _evaluate, shlex.split(evaluate))
    assert f"mean model {exported.split('accuracy ')[1].strip()}" in output.split("epoch 2:")[-3]
    *_, files, _, picture = words = shlex.split(report)
    assert main([words[1], *map(str, out.glob(Path(files).name)), "--out", picture]) == 0
    assert Path(picture).read_bytes().startswith(b"\x89PNG")


def _evaluate(rank: int, command: list[str]) -> str:
    assert command[:2] == ["python", "examples/evaluate.py"]
    return run_with_tiny_model("evaluate", *command[2:])


def test_the_flags_in_the_table_select_their_methods(runs: Path) -> None:
    listed = re.findall(r"`(--method [a-z][^`]*|--baseline)`", recipes.PAGE.read_text())
    flags = [each.split() for each in (*listed, "--method lsgd") if "control" not in each]
    assert len(flags) == 7
    run_ranks(2, _train_with_each, runs, flags, timeout=480)
    for number, words in enumerate(flags):
        assert (runs / str(number) / "model.pt").exists()
        files = (runs / str(number)).glob("rounds-0.jsonl")
        found = [json.loads(file.read_text().splitlines()[-1])["method"] for file in files]
        assert found == words[1:2]


def _train_with_each(rank: int, runs: Path, flags: list[list[str]]) -> None:
    tiny = str(runs / "images"), "--quick", "--epochs=1", "--batch-size=6"
    for number, words in enumerate(flags):
        run_with_tiny_model("imagenet", *tiny, f"--checkpoints={runs / str(number)}", *words)


def test_the_json_on_the_page_is_that_of_the_examples() -> None:
    assert (ROOT / "examples" / "vit_dppf.json").read_text() in recipes.PAGE.read_text()
