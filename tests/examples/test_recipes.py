"""The commands of docs/recipes.md for one computer work, with a tiny model."""

import json
import re
import runpy
import shlex
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from torch.testing import assert_close
from torch.utils.data import DistributedSampler

from benchmarks.common.launchers import ROOT, free_port
from benchmarks.nodes import recipes
from benchmarks.nodes.launch import VISION, shell
from consensus_opt.cli import main
from tests.examples.imagenet_worker import resumed_and_whole, run_with_tiny_model
from tests.examples.test_examples import needs_images, run_script
from tests.support.harness import run_ranks
from tests.support.preload import FRESH
from tests.support.thoroughness import long

pytestmark = needs_images
BASELINES = "baseline", "fp16"


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    recipes.write_images(folder := tmp_path_factory.mktemp("runs"), "--train 96 --val 32")
    return folder


@pytest.mark.parametrize(
    ("command", "measured"),
    [
        pytest.param("runs/resnet\n", "quantization_error", marks=[pytest.mark.horovod, long]),
        pytest.param("runs/dppf\n", "push", marks=pytest.mark.deepspeed),
        pytest.param("runs/mpi\n", "quantization_error", marks=[pytest.mark.mpi, long]),
        ("runs/vit\n", "quantization_error"),
    ],
    ids=["horovodrun", "deepspeed", "mpirun", "torchrun"],
)
def test_a_recipe_resumes_and_exports(
    runs: Path, command: str, measured: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOROVOD_GLOO_TIMEOUT_SECONDS", "120")  # ranks of a busy host start apart
    block, port = recipes.commands(command, runs), free_port()
    block = block.replace("examples/imagenet.py", "tests/examples/imagenet_worker.py")
    if block.startswith("deepspeed"):  # ImageNet's recipe has an EMA, mixed labels and bf16 too
        block = block.replace("vit_short", "vit_b_16 --quick")
        block = block.replace("deepspeed", f"deepspeed --master_port {port}", 1)
    output, out = shell(block, port=port).checked().output, recipes.output_folder(block)

    def model(folder: str) -> dict[str, torch.Tensor]:
        return torch.load(out / folder / "model.pt")

    def last_record(folder: str) -> dict[str, float]:
        return json.loads((out / folder / "rounds-1.jsonl").read_text().splitlines()[-1])

    methods = [".", "streaming"] if "--method" in block else ["."]
    assert output.count("resuming after epoch 1") == len(methods) + 1, "and the baseline"
    for folder in methods:
        assert_close(model(folder), model(f"{folder}/whole"), rtol=0, atol=0)
    assert last_record(".")[measured] > 0
    assert "--method" not in block or last_record("streaming")["target"] > 0
    assert not list(out.glob("baseline/rounds-*"))
    assert len([*out.glob("step-*"), *out.glob("odd"), *out.glob("even")]) == 2
    if "resnet50" in block:  # SGD is linear, so averaging parameters is averaging gradients
        assert_close(model("baseline"), model("every_step"))
    if block.startswith(("horovodrun", "torchrun")):  # with autocast, ZeRO chooses the dtype
        exact, rounded = (torch.cat([*map(torch.ravel, model(f).values())]) for f in BASELINES)
        assert 0 < (rounded - exact).norm() < 0.01 * exact.norm()
    if "horovodrun" in block:
        check_the_export_and_the_report(runs, out, output)


@pytest.mark.horovod
def test_the_first_recipe_chooses_a_method_and_exports_its_model(runs: Path) -> None:
    train, evaluate = recipes.commands("runs/auto\n", runs).splitlines()
    tiny = "--model squeezenet1_1 --size 32"
    block = f"{train} {tiny} --batch-size 4 --epochs 2\n{evaluate} {tiny}"
    output = shell(block, **FRESH).checked().output
    assert "It chooses --method" in output
    assert f"model {output.split('accuracy ')[-1].strip()}" in output.split("epoch 2:")[-1]


def check_the_export_and_the_report(runs: Path, out: Path, output: str) -> None:
    evaluate, report = recipes.commands(f"runs/{out.name}/model.pt", runs).splitlines()
    (exported,) = run_ranks(1, _evaluate, shlex.split(evaluate))
    assert f"mean model {exported.split('accuracy ')[1].strip()}" in output.split("epoch 2:")[-2]
    *_, files, _, picture = words = shlex.split(report)
    assert main([words[1], *map(str, out.glob(Path(files).name)), "--out", picture]) == 0
    assert Path(picture).read_bytes().startswith(b"\x89PNG")


def _evaluate(rank: int, command: list[str]) -> str:
    assert command[:2] == ["python", "examples/evaluate.py"]
    return run_with_tiny_model("evaluate", *command[2:])


def test_the_flags_in_the_table_select_their_methods_and_other_flags_a_default(runs: Path) -> None:
    page = (ROOT / "examples" / "README.md").read_text()
    listed = re.findall(r"^\| `(--method [a-z][^`]*|--baseline)`", page, re.M)
    of_the_last_row = (  # --method NAME --set KEY=VALUE
        "--method dppf --set stream=true",
        "--method streaming",
        "--method gossip_sgd --set topology=one_peer_exponential",
        "--method lsgd",
    )
    expected = {flags: flags.split()[1:2] for flags in (*listed, *of_the_last_row)}
    assert len(expected) == 11
    expected |= {
        "--recipe=vit_short --set=link=3": ["quantized_gradients"],  # the choice of auto
        "--set=link=300": ["low_rank_gradients"],
        "--period=2": ["local_sgd"],
    }
    run_ranks(2, _train_with_each, runs, [flags.split() for flags in expected], timeout=720)
    for number, methods in enumerate(expected.values()):
        assert (runs / str(number) / "model.pt").exists()
        files = (runs / str(number)).glob("rounds-0.jsonl")
        found = [json.loads(file.read_text().splitlines()[-1])["method"] for file in files]
        assert found == methods


def _train_in_short_epochs(rank: int, images: Path, folder: Path) -> None:
    flags = str(images), "--quick", "--epochs=2", "--iterations=2", "--method=quantized_gradients"
    for words in resumed_and_whole(folder, *flags):
        run_with_tiny_model("imagenet", *words)
    short = sys.modules["imagenet_data"].ShortEpochs(DistributedSampler(range(20)), 4, seed=1)
    seen = []
    for epoch in range(5):
        short.set_epoch(epoch)
        seen.extend(short)
    of_ranks = [None, None]
    torch.distributed.all_gather_object(of_ranks, seen)
    first, second = torch.tensor(of_ranks).chunk(2, dim=1)
    assert first.unique().tolist() == second.unique().tolist() == list(range(20))
    assert not torch.equal(first, second)


def test_short_epochs_resume_and_repeat_no_image_early(runs: Path, tmp_path: Path) -> None:
    run_ranks(2, _train_in_short_epochs, runs / "images", tmp_path, timeout=480)
    assert (tmp_path / "step-00000004").exists()
    resumed, whole = (torch.load(each / "model.pt") for each in (tmp_path, tmp_path / "whole"))
    assert_close(resumed, whole, rtol=0, atol=0)


def _train_with_each(rank: int, runs: Path, flags: list[list[str]]) -> None:
    tiny = str(runs / "images"), "--quick", "--epochs=1", "--batch-size=6"
    for number, words in enumerate(flags):
        run_with_tiny_model("imagenet", *tiny, f"--checkpoints={runs / str(number)}", *words)


def test_pretrained_weights_are_loaded_and_get_a_new_head(runs: Path, tmp_path: Path) -> None:
    run_ranks(2, _fine_tune, runs, tmp_path)


def _fine_tune(rank: int, runs: Path, folder: Path) -> None:
    """Random weights in local files stand for those of the Hub."""
    sys.path[:0] = str(VISION), str(ROOT / "examples")
    import imagenet_pretrained
    from safetensors.torch import save_file
    from torchvision.models import resnet18
    from transformers import Dinov2Config, Dinov2Model

    torch.manual_seed(1)
    own = folder / "pretrained"
    vit = Dinov2Model(Dinov2Config(hidden_size=8, num_hidden_layers=1, num_attention_heads=1))
    vit.save_pretrained(own)  # only rank 0 writes
    torch.distributed.barrier()
    line = str(runs / "images"), "--recipe=vit_short", f"--model={own}", "--epochs=1"
    line += "--head-factor=100", f"--checkpoints={folder}"
    run_script("imagenet", *line, "--baseline")  # DDP needs all used
    tuned = torch.load(folder / "model.pt")
    assert tuned["classifier.bias"].shape == (10,)
    assert tuned["classifier.bias"].abs().max() > 1e-3, "three steps of at most 100 x 5e-5"
    assert 0 < (tuned["dinov2.embeddings.cls_token"] - vit.embeddings.cls_token).abs().max() < 1e-3
    if rank == 0:
        save_file((published := resnet18()).state_dict(), own / "resnet")
        with patch.object(imagenet_pretrained, "hf_hub_download", return_value=own / "resnet"):
            resnet = imagenet_pretrained.pretrained("timm/resnet18.tv_in1k", 10)
        assert torch.equal(resnet.conv1.weight, published.conv1.weight)
        assert resnet.fc.out_features == 10


def test_the_head_factor_is_for_the_last_layer_alone_also_without_a_bias() -> None:
    short = runpy.run_path(str(ROOT / "examples" / "imagenet_recipes.py"))["SHORT"]
    model = torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.Linear(3, 4, bias=False))
    optimizer = replace(short["vit_short"], head_factor=10).make_optimizer(model, lr=0.1)
    scales = {p: g.get("lr_scale", 1) for g in optimizer.param_groups for p in g["params"]}
    assert [scales[p] for p in model.parameters()] == [1, 1, 10]


def test_the_benchmark_finds_its_commands() -> None:
    for pattern in recipes.IMAGENET.values():
        assert recipes.output_folder(recipes.commands(pattern, Path("here"))).parts[0] == "here"
