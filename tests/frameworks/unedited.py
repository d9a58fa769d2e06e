"""The loops with the frameworks' own classes, for the prefix; arguments: FOLDER METHOD."""

import shutil
import sys
import warnings
from itertools import product
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from safetensors.torch import load, save_file

from tests.frameworks.loops import LOOPS, SAVED, Net, saved_weight
from tests.support.streamed import adamw


def train(name: str, folder: Path, resume: Path | None = None, **ours: Any) -> Any:
    model = Net()
    model.optimizers = adamw
    seen = LOOPS[name](model, folder, resume and str(resume), **ours)
    dist.barrier()
    return seen


def resumes(name: str, folder: Path) -> dict[str, Any]:
    """Train, resume, and resume again after the file of one worker was lost."""
    saved = folder / SAVED
    found = {"whole": train(name, folder), "again": train(name, folder / "again", saved)}
    if dist.get_rank() == 0:
        (lost,) = folder.glob(f"{SAVED}*/worker-1-of-2.pt")
        shutil.move(lost, folder / "lost")
    dist.barrier()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        found["without"] = train(name, folder / "without", saved)
    found["warned"] = any("not all workers" in str(each.message) for each in caught)
    return found | {"saved": saved_weight(saved)}


def edited(folder: Path) -> Any:
    """Resume after the user has replaced the weights in Trainer's checkpoint."""
    train("trainer", folder)
    if dist.get_rank() == 0:
        file = folder / SAVED / "model.safetensors"
        save_file(load(file.read_bytes()) | {"head.weight": torch.ones(3, 5)}, file)
    dist.barrier()
    return train("trainer", folder / "again", folder / SAVED)


def from_release(folder: Path, **ours: Any) -> dict[str, Any]:
    """Resume what ``train`` has saved in release 0.8.0, under the prefix with each method."""
    if dist.get_rank() == 0:
        shutil.unpack_archive(Path(__file__).with_name("0.8.0.tar.xz"), folder / "0.8.0")
    dist.barrier()
    found = {}
    for method, name in product(("auto", "controlled_streaming"), LOOPS):
        saved = folder / "0.8.0" / method / name / SAVED
        seen = train(name, folder / method / name, saved, **ours)
        found[f"{method} {name}"] = saved_weight(saved), seen["weights"]
    return found


if __name__ == "__main__":
    dist.init_process_group("gloo")
    found = {name: resumes(name, Path(sys.argv[1], name)) for name in LOOPS}
    found["edited"] = edited(Path(sys.argv[1], "edited"))
    if sys.argv[2] == "auto":
        found["released"] = from_release(Path(sys.argv[1], "released"))
    torch.save(found, Path(sys.argv[1], f"{dist.get_rank()}.pt"))
