"""Checks of ``worker.py``'s job: our classes keep the prefix's rule, and their own arguments."""

import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.utils.data import DataLoader

from consensus_opt import ConsensusOptimizer, gossip_sgd, local_sgd
from consensus_opt.integrations.accelerate import Accelerator
from consensus_opt.integrations.lightning import ConsensusStrategy
from consensus_opt.prefix.hidden_optimizer import STEPS
from tests.frameworks.identical import others_wait
from tests.frameworks.loops import BATCH, LOOPS, SAVED, Net, data, saved_weight, sgd
from tests.support.launchers import Checks
from tests.support.own_weights import own
from tests.support.problems import loss_of, mlp
from tests.support.vit import HALF, PERIOD

CHECKS = Checks()


def rule(name: str, folder: Path) -> dict[str, Any]:
    """After each step the script masks a row. After the third it reads, on rank 0 first."""
    model, seen = Net(), {}

    class Script(torch.optim.lr_scheduler.LambdaLR):
        """Each framework calls a scheduler between two steps."""

        def step(self, *args: Any) -> None:
            super().step(*args)
            model.head.weight.data[0] = 0
            if self.last_epoch == 2:
                seen["mean"] = own(model.head).view(3, 5)
            if self.last_epoch != 3:
                return
            with others_wait() as is_first:
                if is_first:
                    seen["read alone"] = model.state_dict()["head.weight"].clone()
            seen["read"] = model.head.weight.detach().clone()
            seen["own"] = own(model.head).view(3, 5)
            seen["rounds"] = STEPS.hidden_of(self.optimizer).rounds

    def optimizers(trained: list[Tensor]) -> tuple[Any, Any]:
        optimizer = torch.optim.SGD(trained, 0.05)
        return optimizer, Script(optimizer, lambda step: 1.0)

    model.optimizers = optimizers
    LOOPS[name](model, folder, method=local_sgd(2))
    return seen


CHECKS.update({f"rule_{name}": partial(rule, name) for name in LOOPS})


def train_with(habit: Callable[[nn.Module], object]) -> tuple[str, Tensor]:
    """Follow a habit after each step; return the last method and weights."""
    accelerator, model = Accelerator(cpu=True, method=local_sgd(4)), mlp(0)
    called, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    for step in range(21):
        optimizer.zero_grad()
        accelerator.backward(loss_of(called, dist.get_rank(), step))
        optimizer.step()
        habit(model)
    return optimizer.method.name, own(model)


@CHECKS.add
def falls_back(folder: Path) -> tuple[str, Tensor]:
    return train_with(nn.Module.eval)


@CHECKS.add
def refused(folder: Path) -> str:
    with pytest.raises(ValueError, match="cannot go on") as raised:
        train_with(lambda model: model[0].weight.data.add_(0.1 * dist.get_rank()))
    return str(raised.value)


@CHECKS.add
def gossip(folder: Path) -> dict[str, Any]:
    """Its mean is renewed too rarely for a script that does not tell its length."""
    found = {}
    for name, loop in LOOPS.items():
        train = partial(loop, method=gossip_sgd("ring", period=PERIOD))
        if name == "accelerate":
            with pytest.raises(ValueError, match=r'Write consensus=\{"total_steps": N\}'):
                train(Net(), folder / name)
            train = partial(train, consensus={"total_steps": 2 * HALF})
        whole = train(Net(), folder / name)
        dist.barrier()
        again = train(Net(), folder / "again", str(folder / name / SAVED))
        found[name] = {"whole": whole, "again": again, "saved": saved_weight(folder / name / SAVED)}
    return found


@CHECKS.add
def own_wrapper(folder: Path) -> dict[str, Any]:
    def train(*given: Any) -> Any:
        def optimizers(trained: list[Tensor]) -> tuple[Any, Any]:
            inner, _ = sgd(SimpleNamespace(parameters=lambda: trained))
            optimizer = ConsensusOptimizer(inner, local_sgd(PERIOD), model=model)
            return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)

        model = Net()
        model.optimizers = optimizers
        return LOOPS["lightning"](model, *given, method=None)

    return {"whole": train(folder), "again": train(folder / "again", str(folder / SAVED))}


@CHECKS.add
def own_starts(folder: Path) -> Tensor:
    accelerator = Accelerator(cpu=True, method=local_sgd(PERIOD), consensus={"broadcast": False})
    model = mlp(dist.get_rank())
    accelerator.prepare(model, torch.optim.SGD(model.parameters()))
    return own(model)


@CHECKS.add
def own_hook(folder: Path) -> str:
    """Return the error for a hook without which the gradients would have another scale."""

    def summing(_: Any, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
        future = dist.all_reduce(bucket.buffer(), async_op=True).get_future()
        return future.then(lambda done: done.value()[0])

    accelerator = Accelerator(cpu=True, method=local_sgd(PERIOD))
    model: nn.Module = accelerator.prepare(mlp(0))
    model.register_comm_hook(None, summing)
    with pytest.raises(ValueError, match="the method decides what is sent") as raised:
        accelerator.prepare(torch.optim.SGD(model.parameters(), 0.1))
    return str(raised.value)


@CHECKS.add
def same_batches(folder: Path) -> list[str]:
    """Return the warnings up to the first round."""
    accelerator, model = Accelerator(cpu=True, method=local_sgd(4)), mlp(0)
    called, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    with warnings.catch_warnings(record=True, action="always") as caught:
        for step in range(4):
            optimizer.zero_grad()
            accelerator.backward(loss_of(called, 0, step))
            optimizer.step()
    return [str(each.message) for each in caught]


class TwoPlayers(pl.LightningModule):
    """Two layers take turns under manual optimization, and the first rests in every other batch."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.automatic_optimization = False
        self.layers = nn.Sequential(nn.Linear(5, 4), nn.Linear(4, 1))

    def training_step(self, batch: dict[str, Tensor], index: int) -> None:
        for optimizer in self.optimizers()[index % 2 :]:
            with self.toggled_optimizer(optimizer):
                self.manual_backward((self.layers(batch["x"]) - 1).square().mean())
                optimizer.step()
                optimizer.zero_grad()

    def configure_optimizers(self) -> Any:
        return [torch.optim.SGD(each.parameters(), 0.1) for each in self.layers]


@CHECKS.add
def toggled_optimizers(folder: Path) -> list[Tensor]:
    """Return the weights under DDP, and under SGD with an average after each step."""
    found = []
    for kind in DDPStrategy, partial(ConsensusStrategy, local_sgd(1)):
        pl.Trainer(
            accelerator="cpu",
            devices=dist.get_world_size(),
            strategy=kind(find_unused_parameters=True),
            max_epochs=1,
            barebones=True,
        ).fit(module := TwoPlayers(), DataLoader(data(4), BATCH))
        found.append(own(module))
    return found
