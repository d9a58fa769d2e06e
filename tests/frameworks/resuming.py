"""Checks of ``worker.py``'s job: what was saved is read, for many kinds of model and folder."""

import shutil
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from consensus_opt import local_sgd
from consensus_opt.integrations.huggingface import ConsensusTrainer
from tests.frameworks.loops import LOOPS, SAVED, WITH_MEMORY, Net, arguments, waves
from tests.support.launchers import Checks
from tests.support.problems import flat
from tests.support.vit import PERIOD, STEPS, Images, vit

CHECKS = Checks()
OURS = {"method": WITH_MEMORY, "consensus": {"timeout": 60}}


def folders(name: str, folder: Path) -> dict[str, Any]:
    """The learning rate is a NumPy number, and the checkpoint is moved, linked and copied."""
    loop = partial(LOOPS[name], number=np.float64, **OURS)
    seen = {"whole": loop(Net(), folder / "first")}
    moved = folder / "moved"
    if dist.get_rank() == 0:
        (folder / "first").rename(moved)
        (folder / "link").symlink_to(moved / SAVED)
        (shutil.copy if name == "lightning" else shutil.copytree)(moved / SAVED, moved / "copy")
        if name == "lightning":  # of another checkpoint that had this name
            shutil.copytree(moved / f"checkpoint-{STEPS}.workers", moved / "copy.workers")
        shutil.unpack_archive(Path(__file__).with_name("0.1.0.tar.xz"), folder / "0.1.0")
    dist.barrier()
    places = {
        "link": folder / "link",
        "copy": moved / "copy",
        "released": folder / "0.1.0" / name / SAVED,
    }
    for kind, place in places.items():
        seen[kind] = loop(Net(), folder / f"after {kind}", str(place))
    loop(torch.compile(Net(), backend="eager"), folder / "compiled")
    place = str(folder / "compiled" / SAVED)
    seen["compiled"] = loop(torch.compile(Net(), backend="eager"), folder / "again", place)
    return seen | {"bytes": [file.stat().st_size for file in moved.glob(f"{SAVED}*/worker-*")]}


CHECKS.update({f"folders_{name}": partial(folders, name) for name in LOOPS})


@CHECKS.add
def frozen_bases(folder: Path) -> dict[str, Any]:
    from peft import LoraConfig, get_peft_model

    def lora(seed: int) -> Any:
        return get_peft_model(vit(seed), LoraConfig(r=1, target_modules="all-linear"))

    def probe(seed: int) -> Any:  # its checkpoint has the base, by names that Trainer misses
        model = vit(seed)
        model.vit.requires_grad_(False)
        return model

    def train(model: Any, place: str, resume: Path | None = None) -> tuple[Tensor, list[str]]:
        given = arguments(folder / place, eval_strategy="no", gradient_accumulation_steps=1)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            ConsensusTrainer(model, given, None, Images(), **OURS).train(resume and str(resume))
        return flat(model), [str(w.message) for w in caught if "frozen" in str(w.message)]

    return {
        "lora": train(lora(0), "lora"),
        "lora again": train(lora(0), "again", folder / "lora" / SAVED),
        "other base": train(lora(1), "again", folder / "lora" / SAVED),
        "probe": train(probe(0), "probe"),
        "probe again": train(probe(1), "again", folder / "probe" / SAVED),
    }


class Merging(Net):
    """Adds what trains to the frozen weight in ``eval()``, as loralib's layers do."""

    def train(self, mode: bool = True) -> nn.Module:
        if mode != self.training:
            self.base.data[:3] += self.head.weight.data * (-1 if mode else 1)
        return super().train(mode)


@CHECKS.add
def merging_layers(folder: Path) -> dict[str, Any]:
    seen = {}
    for name in ("trainer", "accelerate"):
        model = Merging()
        seen[name] = LOOPS[name](model, folder / name, method=local_sgd(PERIOD))
        seen[name]["base moved"] = float((model.train().base[:5] - waves(5, 5)).abs().max())
    return seen
