"""Stands in for examples/imagenet.py, and runs it several times in one job to save its starts."""

import sys
from pathlib import Path

from torch import nn

from benchmarks.nodes.launch import VISION
from tests.examples.test_examples import run_script


def tiny(num_classes: int) -> nn.Module:
    """Dropout draws random numbers, which a resumed run has to draw again."""
    layers = nn.Conv2d(3, 8, 4, stride=4), nn.ReLU(), nn.Conv2d(8, 16, 4, stride=4), nn.ReLU()
    return nn.Sequential(*layers, nn.Flatten(), nn.Dropout(), nn.Linear(64, num_classes))


def run_with_tiny_model(name: str, *arguments: str) -> str:
    """Run an example that takes a model of torchvision, and return what it prints."""
    if "torchvision" not in sys.modules:
        sys.path.insert(0, str(VISION))
        from torchvision.models._api import register_model

        register_model()(tiny)
    return run_script(name, *arguments, "--model=tiny")


def resumed_and_whole(out: Path, *flags: str) -> list[list[str]]:
    resumed = [*flags, f"--checkpoints={out}"]
    return [[*resumed, "--stop-after=1"], resumed, [*flags, f"--checkpoints={out}/whole"]]


if __name__ == "__main__":
    page = [*sys.argv[1:], "--epochs=2", "--batch-size=8"]
    out = Path(page[page.index("--checkpoints") + 1])
    runs = [["--baseline", f"--checkpoints={out}/baseline", "--stop-after=1"]] * 2
    if not {"mpi", "--deepspeed"} & set(page):
        runs.append(["--baseline", "--fp16-allreduce", f"--checkpoints={out}/fp16"])
    if "resnet50_short" in page:
        runs.append(["--method=local_sgd", "--period=1", f"--checkpoints={out}/every_step"])
    if "--method" in page:
        runs += resumed_and_whole(out / "streaming", "--method=controlled_streaming")
    runs += resumed_and_whole(out)
    for more in runs:
        print(run_with_tiny_model("imagenet", *page, *more))
