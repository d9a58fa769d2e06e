"""One small training under each framework, with a model that records what it computes with.

Without a method, a loop uses the framework's own classes. With one, it uses only what release 0.1.0
had. With that release installed, this wrote ``0.1.0.tar.xz``:

    torchrun --nproc-per-node 2 -m tests.frameworks.loops saved
    tar -cJf 0.1.0.tar.xz --owner=0 --group=0 -C saved .
"""

import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from accelerate import Accelerator as PlainAccelerator
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, DistributedSampler
from transformers import Trainer, TrainingArguments

from consensus_opt import diloco
from consensus_opt.integrations.accelerate import Accelerator
from consensus_opt.integrations.huggingface import ConsensusTrainer
from consensus_opt.integrations.lightning import ConsensusStrategy
from tests.frameworks.oracle import ACCUMULATE, LR, MOMENTUM, loss_of
from tests.support.vit import HALF, PERIOD, STEPS

BATCH = 2
SAVED = f"checkpoint-{HALF}"
"""Name of the checkpoint that each loop writes, between two rounds."""
WITH_MEMORY = diloco(period=PERIOD)


def waves(rows: int, columns: int) -> Tensor:
    return torch.arange(rows * columns).double().square().sin().view(rows, columns).float()


class Head(nn.Module):
    """The layer that trains. It records in ``forward``, where ZeRO stage 3 has the whole weight."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(waves(3, 5))
        self.seen: dict[str, Any] = {"weights": [], "inputs": [], "evaluated": []}

    @torch.compiler.disable
    def forward(self, x: Tensor) -> Tensor:
        self.seen["weights" if self.training else "evaluated"].append(self.weight.detach().clone())
        if self.training:
            self.seen["inputs"].append(x.detach().clone())
        return loss_of(self.weight, x)


class Net(nn.Module):
    """A frozen base of 80 kB, and a small head."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Parameter(waves(5, 5).repeat(800, 1), requires_grad=False)
        self.head = Head()

    def forward(self, x: Tensor, return_loss: bool = True) -> dict[str, Tensor]:
        return {"loss": self.head(x.to(self.base.dtype) @ self.base[:5])}


def data(batches: int = HALF * ACCUMULATE) -> Any:
    return [{"x": x} for x in waves(batches * BATCH * dist.get_world_size(), 5)]


def sgd(model: nn.Module, number: Callable[[float], Any] = float) -> tuple[Any, Any]:
    """A model with the attribute ``optimizers`` chooses others."""
    trained = [p for p in model.parameters() if p.requires_grad]
    if hasattr(model, "optimizers"):
        return model.optimizers(trained)
    optimizer = torch.optim.SGD(trained, LR, MOMENTUM)
    return optimizer, LambdaLR(optimizer, lambda step: number(1.0))


def arguments(folder: Path, **changes: Any) -> TrainingArguments:
    usual = {
        "max_steps": STEPS,
        "per_device_train_batch_size": BATCH,
        "gradient_accumulation_steps": ACCUMULATE,
        "learning_rate": LR,
        "lr_scheduler_type": "constant",
        "max_grad_norm": 0.0,
        "eval_strategy": "steps",
        "eval_steps": HALF,
        "save_steps": HALF,
        "remove_unused_columns": False,
    }
    return TrainingArguments(str(folder), use_cpu=True, disable_tqdm=True, **usual | changes)


def trainer(model: Any, folder: Path, resume: Any = None, number: Any = float, **ours: Any) -> Any:
    given = arguments(folder), None, data(), data(1)
    kind = ConsensusTrainer if ours else Trainer
    kind(model, *given, optimizers=sgd(model, number), **ours).train(resume)
    return model.head.seen


def accelerate(
    model: Any,
    folder: Path,
    resume: Any = None,
    number: Any = float,
    accelerator: Any = None,
    **ours: Any,
) -> Any:
    kind = Accelerator if ours else PlainAccelerator
    accelerator = accelerator or kind(cpu=True, step_scheduler_with_optimizer=False, **ours)
    accelerator.gradient_accumulation_steps, seen = ACCUMULATE, model.head.seen
    optimizer, scheduler, model, loader = accelerator.prepare(
        *sgd(model, number), model, DataLoader(data(), BATCH)
    )
    if resume:
        accelerator.load_state(resume)
    for step in (STEPS,) if resume else (HALF, STEPS):
        optimizer.train()
        model.train()
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                if accelerator.sync_gradients:
                    scheduler.step()
                optimizer.zero_grad()
        optimizer.eval()
        model.eval()
        with torch.no_grad():
            model(**batch)
        accelerator.save_state(str(folder / f"checkpoint-{step}"))
    return seen


class Module(pl.LightningModule):
    def __init__(self, net: nn.Module, number: Any) -> None:
        super().__init__()
        self.net, self.number = net, number

    def training_step(self, batch: dict[str, Tensor]) -> Tensor:
        return self.net(**batch)["loss"]

    validation_step = training_step

    def configure_optimizers(self) -> Any:
        optimizer, scheduler = sgd(self.net, self.number)
        return {
            "optimizer": optimizer,
            "lr_scheduler": {"scheduler": scheduler, "interval": "step"},
        }


class Checkpoints(pl.callbacks.ModelCheckpoint):
    """Names checkpoints as Trainer does, and writes no absolute paths into them."""

    FILE_EXTENSION = ""

    def state_dict(self) -> dict[str, Any]:
        return {}


def lightning(
    model: Any, folder: Path, resume: Any = None, number: Any = float, **ours: Any
) -> Any:
    options = {"save_top_k": -1, "save_last": "link", "auto_insert_metric_name": False}
    pl.Trainer(
        accelerator="cpu",
        devices=dist.get_world_size(),
        strategy=ConsensusStrategy(**ours) if ours else "ddp",
        max_steps=STEPS,
        accumulate_grad_batches=ACCUMULATE,
        num_sanity_val_steps=0,
        callbacks=[Checkpoints(folder, "checkpoint-{step}", **options)],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(
        Module(model, number),
        # Lightning shuffles a resumed epoch differently.
        DataLoader(data(), BATCH, sampler=DistributedSampler(data(), shuffle=False)),
        DataLoader(data(1), BATCH),
        ckpt_path=resume,
    )
    return model.head.seen


def saved_weight(checkpoint: Path) -> Tensor:
    """Read the trained weight from the framework's own file."""
    if checkpoint.is_dir():
        return load_file(checkpoint / "model.safetensors")["head.weight"]
    return torch.load(checkpoint, weights_only=True)["state_dict"]["net.head.weight"]


LOOPS = {"trainer": trainer, "accelerate": accelerate, "lightning": lightning}

if __name__ == "__main__":
    dist.init_process_group("gloo")
    for name, loop in LOOPS.items():
        loop(Net(), Path("runs", name), method=WITH_MEMORY)
    if dist.get_rank() == 0:
        needless = shutil.ignore_patterns(f"checkpoint-{STEPS}*", "last", "training_args.bin")
        shutil.copytree("runs", sys.argv[1], ignore=needless)
