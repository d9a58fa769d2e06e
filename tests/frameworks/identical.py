"""Checks of ``worker.py``'s job: with quantized gradients, the frameworks act as under DDP."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader

from consensus_opt.integrations.accelerate import Accelerator
from consensus_opt.integrations.huggingface import ConsensusTrainer
from consensus_opt.integrations.lightning import ConsensusStrategy
from tests.frameworks.loops import BATCH, LOOPS, SAVED, Module, Net, arguments, data, sgd
from tests.frameworks.unedited import from_release
from tests.support.launchers import Checks
from tests.support.problems import flat, loss_of, mlp

CHECKS = Checks()
OURS = {"method": "quantized_gradients", "consensus": {"timeout": 60}}


def with_own_tensors() -> nn.Module:
    """Return a model with a buffer and a parameter that hold the rank, and that DDP ignores."""
    model = Net()
    model.register_buffer("own_buffer", torch.full((3,), float(dist.get_rank())))
    model.own_parameter = nn.Parameter(model.own_buffer.clone(), requires_grad=False)
    ignore = nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model
    ignore(model, ["own_buffer", "own_parameter"])
    return model


def own_tensors(model: nn.Module) -> list[float]:
    return [model.own_buffer[0].item(), model.own_parameter[0].item()]


@CHECKS.add
def own_tensors_stay(folder: Path) -> dict[str, Any]:
    """Return them as Trainer evaluates with them, at its end, and after a resume."""
    model, seen = with_own_tensors(), []
    model.register_forward_hook(lambda *_: seen.append(own_tensors(model)))
    LOOPS["trainer"](model, folder, **OURS)
    dist.barrier()
    resumed = with_own_tensors()
    resumed.own_buffer.fill_(7)
    resumed.own_parameter.fill_(7)
    LOOPS["trainer"](resumed, folder / "again", str(folder / SAVED), **OURS)
    return {"seen": seen, "end": own_tensors(model), "resumed": own_tensors(resumed)}


@CHECKS.add
def layers_reset_after_ddp(folder: Path) -> Tensor:
    """Each rank rewrites the weights that DDP has broadcast; return what the optimizer leaves."""
    accelerator = Accelerator(cpu=True, **OURS)
    model = accelerator.prepare(mlp())
    first, *others = model.parameters()
    first.data.fill_(dist.get_rank())
    accelerator.prepare(torch.optim.SGD([first]))
    for parameter in others:
        parameter.data.fill_(dist.get_rank())
    accelerator.consensus_optimizers[0].add_param_group({"params": others})
    return flat(model)


@CHECKS.add
def released_residuals(folder: Path) -> dict[str, Any]:
    """Resume from ``0.4.0.tar.xz``: that release ran ``loops.py`` with this method."""
    if dist.get_rank() == 0:
        shutil.unpack_archive(Path(__file__).with_name("0.4.0.tar.xz"), folder / "0.4.0")
    dist.barrier()
    found, method = {}, "quantized_gradients(bits=8)"
    for name, loop in LOOPS.items():
        saved = str(folder / "0.4.0" / name / SAVED)
        again = loop(Net(), folder / f"{name} again", saved, method=method)
        found[name] = again, loop(Net(), folder / name, method=method)
    return found


@CHECKS.add
def released_local_steps(folder: Path) -> dict[str, Any]:
    return from_release(folder, method="controlled_streaming")


@contextmanager
def others_wait() -> Iterator[bool]:
    """Yield whether this is rank 0. A collective call of rank 0 alone would time out."""
    yield dist.get_rank() == 0
    dist.monitored_barrier()


@CHECKS.add
def rank_0_saves_alone(folder: Path) -> dict[str, Any]:
    """All ranks save after two steps, and rank 0 alone saves over that after four."""

    def prepare(seed: int) -> tuple[Any, Callable[[range], Tensor]]:
        accelerator, model = Accelerator(cpu=True, **OURS), mlp(seed)
        optimizer, model = accelerator.prepare(torch.optim.AdamW(model.parameters()), model)

        def train(steps: range) -> Tensor:
            for step in steps:
                optimizer.zero_grad()
                accelerator.backward(loss_of(model, dist.get_rank(), step))
                optimizer.step()
            return flat(model)

        return accelerator, train

    accelerator, train = prepare(seed=dist.get_rank())
    train(range(2))
    accelerator.save_state(str(folder))
    saved = train(range(2, 4))
    with others_wait() as is_first:
        if is_first:
            accelerator.save_state(str(folder))
            accelerator.save_model(accelerator._models[0], str(folder / "model"))
    whole = train(range(4, 6))
    accelerator, train = prepare(seed=9)
    accelerator.load_state(str(folder))
    loaded, clock = train(range(0)), accelerator.consensus_optimizers[0].clock
    again = train(range(4, 6))
    return {"saved": saved, "loaded": loaded, "clock": clock, "whole": whole, "again": again}


@CHECKS.add
def rank_0_exports_alone(folder: Path) -> list[str]:
    """Return the files that rank 0 has written in the middle of each framework's training."""

    class Exporting(Module):
        def on_train_batch_end(self, *_: Any) -> None:
            with others_wait() as is_first:
                if is_first:
                    torch.save(self.trainer.strategy.lightning_module_state_dict(), folder / "pl")

    trainer = ConsensusTrainer(Net(), arguments(folder), None, data(), data(1), **OURS)
    trainer.accelerator.prepare(trainer.model, sgd(trainer.model)[0])
    with others_wait() as is_first:
        if is_first:
            trainer.save_model()
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_checkpointing"), False)
    strategy = ConsensusStrategy(**OURS)
    fitter = pl.Trainer(accelerator="cpu", devices=2, strategy=strategy, max_steps=1, **quiet)
    fitter.fit(Exporting(Net(), float), DataLoader(data(), BATCH))
    return sorted(file.name for file in folder.iterdir())
