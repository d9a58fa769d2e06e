"""`examples/imagenet.py` with `controlled_streaming()`, on images that any crop tells apart.

As a program it is one rank of that example, on a GPU that it may share with other ranks.
"""

import os
import re
import runpy
import sys
import tempfile
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.common import launchers
from benchmarks.train.launch import choose_gpu

SMALL = ("--quick", "--model=shufflenet_v2_x0_5")
_COLOURS = {"red": (128, 0, 0), "green": (0, 128, 0), "blue": (0, 0, 128), "grey": (64, 64, 64)}


def has_torchvision() -> bool:
    """Tell whether it is installed, or is where tools/install.sh puts it."""
    return bool(find_spec("torchvision")) or Path(sys.prefix, "torchvision").exists()


def write_images(folder: Path, of_each_class: int) -> None:
    """Write noise in four colours, as the folders train/CLASS and val/CLASS."""
    from PIL import Image

    generator = np.random.default_rng(0)
    for part, count in ("train", of_each_class), ("val", 8):
        for name, colour in _COLOURS.items():
            (folder / part / name).mkdir(parents=True)
            for number in range(count):
                pixels = generator.integers(128, size=(32, 32, 3)) + colour
                Image.fromarray(pixels.astype(np.uint8)).save(
                    folder / part / name / f"{number}.png"
                )


def train(engine: str, launcher: str, device: str, ranks: int, timeout: float) -> dict[str, Any]:
    """Let two workers learn the colours; return the accuracy of their mean, and their rounds."""
    environment = {"HOROVOD_DYNAMIC_PROCESS_SETS": "1", "NCCL_LAUNCH_ORDER_IMPLICIT": "1"}
    if device == "cpu":
        environment["CUDA_VISIBLE_DEVICES"] = ""
    with tempfile.TemporaryDirectory() as folder:
        write_images(Path(folder), 32 * ranks)
        line = [folder, *SMALL, "--batch-size=16", "--epochs=6", f"--checkpoints={folder}/out"]
        line += [f"--engine={engine}", f"--replica-size={ranks // 2}"]
        line += ["--method=controlled_streaming"]
        output = (
            launchers.run(launcher, ranks, __name__, line, timeout, environment).checked().output
        )
        rounds = len(Path(folder, "out", "rounds-0.jsonl").read_text().splitlines())
    accuracy = float(re.findall(r"mean model ([\d.]+)%", output)[-1]) / 100
    assert accuracy > 0.8, output
    return {"accuracy": accuracy, "rounds": rounds}


def run(arguments: Sequence[str]) -> None:
    """Run the example in this process."""
    script = launchers.ROOT / "examples" / "imagenet.py"
    sys.argv = [str(script), *arguments]
    sys.path[:0] = map(os.fspath, (script.parent, Path(sys.prefix, "torchvision")))
    runpy.run_path(str(script), run_name="__main__")


if __name__ == "__main__":
    if torch.cuda.is_available():
        choose_gpu()
    run(sys.argv[1:])
