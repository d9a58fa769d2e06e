"""Scripts with drawn habits for Trainer and Lightning, which own the loop."""

import os
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from tests.differential.habits.libraries import MAX_NORM, broadcast_on_own_group
from tests.differential.habits.loop import LEAST_GAIN
from tests.differential.habits.scripts import (
    INTERVAL,
    RANKS,
    STEPS,
    VALIDATION,
    Network,
    Outcome,
    Script,
    make_optimizer,
    rate,
    training_loss,
)


class Task(nn.Module):
    """Computes the loss of the next batch or the validation loss, whatever data it is given."""

    def __init__(self, script: Script) -> None:
        super().__init__()
        self.script = script
        self.network = Network(script)
        self.outcome = Outcome()
        self.passes = 0

    def forward(self, labels: Tensor) -> dict[str, Tensor]:
        if not self.training:
            loss = self.validation_loss()
            self.outcome.results.append(loss.item())
            return {"loss": loss}
        place = dist.get_rank(), *divmod(self.passes, self.script.passes)
        self.passes += 1
        return {"loss": training_loss(self.script, self.network, self.network, place)}

    def validation_loss(self) -> Tensor:
        inputs, targets = VALIDATION
        return nn.functional.mse_loss(self.network(inputs), targets)

    def new_optimizer(self) -> Any:
        parameters = self.parameters()
        return make_optimizer(self.script, parameters, dist.get_rank(), broadcast_on_own_group)

    def before_update(self) -> None:
        """Drop gradients that are not finite, and let all ranks meet to log it."""
        is_finite = all(each.grad.isfinite().all() for each in self.parameters())
        self.outcome.updates.append((is_finite, self.passes))
        if not is_finite:
            self.zero_grad()
            dist.barrier()

    def after_update(self) -> None:
        if self.script.extra == "clamp":
            self.network.clamp()

    @torch.no_grad()
    def finish(self) -> None:
        self.eval()
        self.outcome.final = self.validation_loss().item()
        self.outcome.values = nn.utils.parameters_to_vector(self.parameters()).tolist()
        self.outcome.buffer = self.network.offset.tolist()

    @torch.no_grad()
    def compare_best(self, evaluated: float) -> Outcome:
        self.outcome.best = evaluated, self.eval().validation_loss().item()
        return self.outcome


def with_trainer(script: Script, folder: Path) -> Outcome:
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    task = Task(script)

    class Habits(TrainerCallback):
        def on_pre_optimizer_step(self, *_: Any, **__: Any) -> None:
            task.before_update()

        def on_step_end(self, *_: Any, **__: Any) -> None:
            task.after_update()

    arguments = TrainingArguments(
        str(folder),
        max_steps=STEPS,
        per_device_train_batch_size=1,
        per_device_eval_batch_size=1,
        gradient_accumulation_steps=script.passes,
        max_grad_norm=MAX_NORM,
        eval_strategy="steps",
        eval_steps=INTERVAL,
        save_steps=INTERVAL,
        save_total_limit=1,
        load_best_model_at_end=True,
        prediction_loss_only=True,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    optimizer = task.new_optimizer()
    stops = [EarlyStoppingCallback(1, LEAST_GAIN)] if script.evaluator.endswith("early") else []
    trainer = Trainer(
        task,
        arguments,
        train_dataset=[{"labels": torch.zeros(1)}] * RANKS * STEPS * script.passes,
        eval_dataset=[{"labels": torch.zeros(1)}] * RANKS,
        optimizers=(optimizer, LambdaLR(optimizer, rate)),
        callbacks=[Habits(), *stops],
    )
    trainer.train()
    task.outcome.decisions.append((trainer.state.global_step, trainer.state.best_global_step))
    task.finish()
    return task.compare_best(trainer.state.best_metric)


def with_lightning(script: Script, folder: Path) -> Outcome:
    import lightning.pytorch as pl

    task = Task(script)

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.task = task

        def training_step(self, labels: Tensor) -> Tensor:
            return task(labels)["loss"]

        def validation_step(self, labels: Tensor) -> None:
            self.log("loss", task(labels)["loss"])  # without sync_dist, as many scripts have it

        def on_before_optimizer_step(self, optimizer: Any) -> None:
            task.before_update()

        def on_train_batch_end(self, *_: Any) -> None:
            task.after_update()

        def configure_optimizers(self) -> Any:
            optimizer = task.new_optimizer()
            return [optimizer], [{"scheduler": LambdaLR(optimizer, rate), "interval": "step"}]

    best = pl.callbacks.ModelCheckpoint(folder, monitor="loss")
    stops = [pl.callbacks.EarlyStopping("loss", LEAST_GAIN, patience=1)]
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy="ddp",
        max_epochs=STEPS // INTERVAL,
        accumulate_grad_batches=script.passes,
        callbacks=[best, *stops * script.evaluator.endswith("early")],
        use_distributed_sampler=False,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    batches = torch.utils.data.DataLoader(torch.zeros(INTERVAL * script.passes, 1))
    module = Module()
    trainer.fit(module, batches, torch.utils.data.DataLoader(torch.zeros(1, 1)))
    task.outcome.decisions.append((trainer.global_step, Path(best.best_model_path).name))
    task.finish()
    module.load_state_dict(torch.load(best.best_model_path, weights_only=False)["state_dict"])
    return task.compare_best(best.best_model_score.item())


FRAMEWORKS = {"Trainer": with_trainer, "Lightning": with_lightning}
