"""The examples train, on tiny data: one job under each launcher, the others in ranks of tests."""

import io
import os
import re
import runpy
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch.distributed as dist

from benchmarks.common.launchers import ROOT, execute, free_port
from benchmarks.nodes.launch import VISION
from tests.support.harness import run_ranks
from tests.support.preload import FRESH_RANK_0
from tests.support.thoroughness import LONG, long, time_limit

EXAMPLES = ROOT / "examples"
TEXT = str(ROOT / "CONTRIBUTING.md")
TORCHVISION = Path(sys.prefix, "torchvision")  # tools/install.sh puts it there
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
needs_images = pytest.mark.skipif(
    not (FASHION_MNIST.exists() and (TORCHVISION.exists() or find_spec("torchvision"))),
    reason="torchvision or the package dataset-fashion-mnist is not installed",
)


def gpt(short: int, long: int) -> list[str]:
    """Arguments for so many steps; only the long version has the example's own size of a batch."""
    if LONG:
        return [TEXT, f"--steps={long}"]
    return [TEXT, f"--steps={short}", "--context=8", "--batch-size=8"]


@pytest.mark.parametrize(
    ("launcher", "script", "arguments"),
    [
        ("torchrun", "digits", []),
        pytest.param("mpirun", "digits", [], marks=[pytest.mark.mpi, long]),
        pytest.param(
            "horovodrun",
            "gpt_horovod",
            [*gpt(12, 40), "--method=controlled_streaming"],
            marks=pytest.mark.horovod,
        ),
        pytest.param("deepspeed", "gpt_deepspeed", gpt(12, 25), marks=pytest.mark.deepspeed),
    ],
)
def test_the_start_files_train_an_example(
    launcher: str, script: str, arguments: Sequence[str], tmp_path: Path
) -> None:
    port = free_port()
    line = [f"examples/launch/{launcher}.sh", f"examples/{script}.py", *arguments]
    workers = "4" if launcher == "deepspeed" else "2"  # there, two ranks share a model
    hosts = tmp_path / "hosts"
    hosts.write_text(f"localhost slots={workers}\n")  # horovodrun fills all slots
    job = {"WORKERS": workers, "PORT": str(port), "HOSTFILE": str(hosts)}
    run = execute(line, 480, job | FRESH_RANK_0, port)
    assert run.status == 0, run.output[-4000:]
    if script == "digits":
        assert accuracies(run.output)[0] > 0.9, run.output
    else:
        assert not run.output.count(" 0 rounds"), run.output
        assert losses(run.output)[0] < 4.0, run.output  # bytes at random have 5.5


def test_the_first_job_for_several_nodes_ends_near_ddps_loss() -> None:
    line = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    output = execute([*line, "examples/gpt_ddp.py", *gpt(12, 40)], 240).checked().output
    plain, with_auto = losses(output)
    assert with_auto == pytest.approx(plain, abs=0.1), output


def test_a_gpt_learns_by_diloco() -> None:
    output = in_ranks("gpt", *gpt(40, 80), "--method=diloco", "--period=10")
    assert losses(output)[0] < (3.5 if LONG else 4.0), output


def test_a_language_model_is_fine_tuned_and_saved(tmp_path: Path) -> None:
    model, out = str(tmp_path / "model"), str(tmp_path / "tuned")
    text = tmp_path / "text"
    text.write_text(Path(TEXT).read_text()[:6000])
    arguments = (model, str(text), f"--out={out}", "--lr=0.003", "--context=32", "--epochs=2")
    saved, output = run_ranks(2, fine_tune, model, out, arguments)[0]
    assert losses(output)[-1] < losses(output)[0] < 5.5, output
    assert saved == pytest.approx(losses(output)[-1], abs=2e-3), "what was tested is what is saved"


@needs_images
def test_image_folders_are_learned_and_training_resumes(tmp_path: Path) -> None:
    images, checkpoints = str(tmp_path / "images"), tmp_path / "checkpoints"
    run_script("image_folders", images, "--train=160", "--val=40")
    options = (images, "--recipe=resnet50_long", "--model=shufflenet_v2_x0_5", "--size=32")
    options += ("--jobs=0", "--batch-size=16", f"--checkpoints={checkpoints}", "--period=4")
    first = in_ranks("imagenet", *options, "--epochs=1")
    again = in_ranks("imagenet", *options, "--epochs=2", "--replica-size=2")
    assert first.startswith("epoch 1:")
    assert again.startswith("resuming after epoch 1\nepoch 2:")
    assert len(accuracies(again)) == 2, "the mean model and its average over time"
    assert (checkpoints / "ema.pt").exists()


def test_the_table_of_learning_rates_is_that_of_the_recipes() -> None:
    recipes = runpy.run_path(str(EXAMPLES / "imagenet_recipes.py"))["RECIPES"]
    rows = re.findall(
        r"^\| `(\w+)` \| (\d+) \| (.*) \|$", (EXAMPLES / "README.md").read_text(), re.M
    )
    assert {name for name, *_ in rows} == set(recipes)
    for name, batch, rates in rows:
        expected = [recipes[name].peak_lr(int(batch) * 2**k) for k in range(1, 7)]
        assert [float(rate) for rate in rates.split(" | ")] == pytest.approx(expected, rel=0.06)


# ---------------------------------------------------------------------------- running them


def in_ranks(name: str, *arguments: str) -> str:
    """What rank 0 of two prints."""
    return str(run_ranks(2, _run, name, arguments, timeout=time_limit(240))[0])


def _run(rank: int, name: str, arguments: Sequence[str]) -> str:
    return run_script(name, *arguments)


def run_script(name: str, *arguments: str) -> str:
    """Run an example in this process, and return what it prints."""
    path = str(EXAMPLES / f"{name}.py")
    before = sys.argv, sys.path[:]
    sys.argv = [path, *arguments]
    sys.path[:0] = [str(EXAMPLES), *([str(VISION)] if name == "imagenet" else [])]
    try:
        with redirect_stdout(io.StringIO()) as output:
            runpy.run_path(path, run_name="__main__")
    finally:
        sys.argv, sys.path[:] = before
    return output.getvalue()


def fine_tune(rank: int, model: str, out: str, arguments: Sequence[str]) -> tuple[float, str]:
    """Fine-tune a tiny model of random weights; returns the test loss of what is saved."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    if rank == 0:
        symbols = sorted(pre_tokenizers.ByteLevel.alphabet())
        tokenizer = Tokenizer(models.BPE({s: i for i, s in enumerate(symbols)}, []))
        tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        tokenizer.decoder = decoders.ByteLevel()
        PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(model)
        config = GPT2Config(vocab_size=256, n_positions=32, n_embd=32, n_layer=1, n_head=2)
        GPT2LMHeadModel(config).save_pretrained(model)
    dist.barrier()
    path = str(EXAMPLES / "finetune.py")
    sys.argv = [path, *arguments]
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": "2"}  # as a launcher
    os.environ |= {"LOCAL_WORLD_SIZE": "2", "ACCELERATE_USE_CPU": "true"}
    with redirect_stdout(io.StringIO()) as output:
        names = runpy.run_path(path, run_name="__main__")
    dist.barrier()
    names["model"].module.load_state_dict(GPT2LMHeadModel.from_pretrained(out).state_dict())
    return names["test_loss"](), output.getvalue()


def accuracies(output: str) -> list[float]:
    found = re.findall(r"(?:accuracy|mean model|its EMA) ([\d.]+)%", output)
    return [float(value) / 100 for value in found]


def losses(output: str) -> list[float]:
    return [float(value) for value in re.findall(r"test loss ([\d.]+)", output)]
