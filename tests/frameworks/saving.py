"""Checks of ``worker.py``'s job: unusual model files, and a rank that saves alone."""

import shutil
import warnings
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import accelerate
import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader
from transformers import MixtralConfig, MixtralForCausalLM, TrainerCallback

from consensus_opt import local_sgd
from consensus_opt.integrations.accelerate import Accelerator
from consensus_opt.integrations.huggingface import ConsensusTrainer
from consensus_opt.integrations.lightning import ConsensusStrategy
from tests.frameworks.loops import BATCH, Module, Net, arguments, data
from tests.support.disks import DAMAGES, damaged, full_disk
from tests.support.launchers import Checks, attempt
from tests.support.own_weights import own
from tests.support.problems import flat, loss_of, mlp
from tests.support.vit import PERIOD, Images, vit

CHECKS = Checks()
OURS = {"method": local_sgd(PERIOD), "consensus": {"timeout": 60}}


class ProbeForImageClassification(type(vit())):
    """A frozen ViT with one layer that trains. ``from_pretrained`` could not construct it."""

    def __init__(self, config: Any, layer: int) -> None:
        super().__init__(config)
        self.requires_grad_(False).vit.layers[layer].requires_grad_(True)


def probe() -> tuple[Any, Any]:
    return ProbeForImageClassification(vit().config, layer=1), Images(16)


def experts() -> tuple[Any, Any]:
    """Tied embeddings, and fused experts that ``save_pretrained`` splits."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8, "num_local_experts": 3}
    ones = dict.fromkeys(("num_hidden_layers", "num_attention_heads", "num_key_value_heads"), 1)
    model = MixtralForCausalLM(MixtralConfig(**sizes, **ones, tie_word_embeddings=True))
    return model, [{"input_ids": x, "labels": x} for x in torch.randint(0, 8, (16, 4))]


def save_trainable(model: Any, folder: str) -> None:
    trainable = {name: p.detach() for name, p in model.named_parameters() if p.requires_grad}
    model.save_pretrained(folder, state_dict=trainable)


def save_shards(model: Any, folder: str) -> None:
    model.save_pretrained(folder, max_shard_size=500)
    assert len(list(Path(folder).glob("*.safetensors"))) > 2


def save_bin(model: Any, folder: str) -> None:
    from safetensors.torch import load_file

    save_trainable(model, folder)
    file = Path(folder, "model.safetensors")
    torch.save(load_file(file), Path(folder, "pytorch_model.bin"))
    file.unlink()


def reloaded(build: Callable[[], Any], save: Callable[..., None], folder: Path) -> dict[str, Any]:
    """Load the first checkpoint as the best model, and resume from it without workers' files."""

    class Saving(ConsensusTrainer):
        def _save(self, output_dir: str, state_dict: Any = None) -> None:
            if self.args.should_save:
                save(self.model, output_dir)

        def evaluate(self, *args: Any, **kwargs: Any) -> dict[str, float]:
            self.control.should_evaluate = False
            return {"eval_loss": self.state.global_step}

    class Watch(TrainerCallback):
        def on_train_begin(self, *args: Any, model: nn.Module, **kwargs: Any) -> None:
            seen.append(own(model))

        def on_step_end(self, args: Any, state: Any, *_: Any, model: nn.Module, **__: Any) -> None:
            if state.global_step == 1:
                seen.append(own(model))

    def train(place: Path, resume: str | None = None, **options: Any) -> nn.Module:
        model, rows = build()
        given = arguments(place, max_steps=2, save_steps=1, eval_steps=1, **options)
        Saving(model, given, None, rows, rows, callbacks=[Watch()], **OURS).train(resume)
        return model

    seen: list[torch.Tensor] = []
    best = flat(train(folder, load_best_model_at_end=True))
    if dist.get_rank() == 0:
        only_mean = shutil.ignore_patterns("worker-*")
        shutil.copytree(folder / "checkpoint-1", folder / "mean", ignore=only_mean)
    dist.barrier()
    train(folder / "again", str(folder / "mean"))
    return dict(zip(("start", "saved", "resumed"), seen, strict=True), best=best)


CHECKS["trainable_only"] = partial(reloaded, probe, save_trainable)
CHECKS["bin_file"] = partial(reloaded, probe, save_bin)
CHECKS["sharded_experts"] = partial(reloaded, experts, save_shards)


@CHECKS.add
def saving_alone(folder: Path) -> dict[str, str]:
    """Rank 0 saves or resumes while rank 1 does something else; return the errors."""

    def apart(first: Callable[[], Any], second: Callable[[], Any]) -> str:
        return str(attempt(second if dist.get_rank() else first)[1])

    def fit(resume: Any = None) -> pl.Trainer:
        quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
        trainer = pl.Trainer(
            accelerator="cpu",
            devices=2,
            strategy=ConsensusStrategy(**OURS),
            max_steps=1,
            enable_checkpointing=False,
            **quiet,
        )
        trainer.fit(Module(Net(), float), DataLoader(data(), BATCH), ckpt_path=resume)
        return trainer

    fitted, file = fit(), folder / "last.ckpt"
    save = partial(fitted.save_checkpoint, file)
    errors = {"save_checkpoint": apart(save, fitted.optimizers[0].consensus_distance)}
    save()
    return errors | {"ckpt_path": apart(partial(fit, file), fit)}


class Job:
    """A loop under Accelerate, whose model has a buffer that counts this rank's steps."""

    def __init__(self, method: Any = None) -> None:
        ours = partial(Accelerator, method=method) if method else accelerate.Accelerator
        self.accelerator, self.model = ours(cpu=True), mlp(0)
        self.model.register_buffer("steps", torch.zeros(()))
        inner = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.optimizer, self.prepared = self.accelerator.prepare(inner, self.model)

    def save_after(self, steps: int, folder: Path) -> list[Any]:
        for step in range(steps):
            self.optimizer.zero_grad()
            self.accelerator.backward(loss_of(self.prepared, dist.get_rank(), step))
            self.optimizer.step()
            self.model.steps += 1
        self.accelerator.save_state(str(folder))
        dist.barrier()
        return self.state()

    def load(self, folder: Path) -> list[Any]:
        self.accelerator.load_state(str(folder))
        dist.barrier()
        return self.state()

    def state(self) -> list[Any]:
        return [own(self.model), int(self.model.steps)]


@CHECKS.add
def other_saves(folder: Path) -> dict[str, Any]:
    """Plain Accelerate saves over the workers; then one worker's file is of an earlier save."""
    found: dict[str, Any] = {}
    apart = local_sgd(16)
    for name, method in ("local steps", apart), ("quantized", "quantized_gradients"):
        Job(method).save_after(2, folder / name)
        plain = Job()
        plain.load(folder / name)
        found[name] = plain.save_after(3, folder / name), Job(method).load(folder / name)

    job, file = Job(apart), folder / f"worker-{dist.get_rank()}-of-2.pt"
    job.save_after(2, folder)
    earlier = file.read_bytes()
    job.model[0].weight.data.add_(1)  # the optimizer's file stays the same
    job.save_after(0, folder)
    found["mean"] = [flat(job.model)]
    if dist.get_rank():
        file.write_bytes(earlier)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        found["mixed"] = Job(apart).load(folder)
    dist.barrier()
    with damaged(file, DAMAGES["garbled"], dist.get_rank() == 1):
        found["damaged"] = [str(attempt(partial(Job(apart).load, folder))[1])]
    quantized, place = Job("quantized_gradients"), folder / "cut"
    quantized.save_after(1, place)
    with damaged(place / file.name, DAMAGES["cut"], dist.get_rank() == 1):
        dist.barrier()
        found["damaged"] += [str(attempt(partial(quantized.load, place))[1])]
        dist.barrier()
    return found | {"warned": any("not all workers" in str(each.message) for each in caught)}


@CHECKS.add
def lightning_files(folder: Path) -> dict[str, Any]:
    """A worker's private file is saved over, then on a full disk, and is loaded when it is cut."""
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    file = folder / "last.ckpt"
    own_file = folder / f"last.ckpt.workers/worker-{dist.get_rank()}-of-2.pt"

    def fit(resume: Path | None = None) -> pl.Trainer:
        given = {"strategy": ConsensusStrategy(**OURS), "enable_checkpointing": False, **quiet}
        trainer = pl.Trainer(accelerator="cpu", devices=2, max_steps=1, **given)
        trainer.fit(Module(Net(), float), DataLoader(data(), BATCH), ckpt_path=resume)
        return trainer

    save = partial(fit().save_checkpoint, file)
    save()
    own_file.chmod(0o600)
    save()
    found: dict[str, Any] = {"mode": own_file.stat().st_mode & 0o777}
    with damaged(own_file, DAMAGES["cut"], dist.get_rank() == 1):
        found["damaged"] = str(attempt(partial(fit, file))[1])
    with full_disk(100) if dist.get_rank() else nullcontext():
        return found | {"full": str(attempt(save)[1])}
