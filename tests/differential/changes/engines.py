"""Runs a plan on one rank, under each engine and framework, with that engine's own checkpoints."""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR

from consensus_opt import ConsensusOptimizer, checkpoint
from consensus_opt.prefix.local_steps.supervisor import own_weights
from tests.differential.changes.plans import METHODS, MOMENTUM, STEPS, Plan, flat, rate
from tests.support.problems import batch, loss_of, mlp

TIMEOUT = 240


def assert_names_no_module(folder: Path) -> None:
    """Search the bytes of a checkpoint for the package's name; torch does not compress them."""
    files = [each for each in folder.rglob("*") if each.is_file() and each.suffix != ".py"]
    assert files
    assert [each for each in files if b"consensus_opt" in each.read_bytes()] == []


class Training:
    """One run of a plan. The first saves at ``plan.resume``, and a ``resumed`` one begins there.

    Attributes:
        weights: By step, this rank's before a change, after it, and after the step.
        scales: The loss scale after each step.
    """

    can_overflow = True
    optimizer: Any

    def __init__(self, plan: Plan, rank: int, folder: Path, is_resumed: bool) -> None:
        self.plan, self.rank, self.folder, self.is_resumed = plan, rank, folder, is_resumed
        self.method = METHODS[plan.first]
        self.model = mlp()
        self.weights: dict[int, list[Tensor]] = {}
        self.scales: dict[int, float] = {}

    def run(self) -> None:
        self.wrap()
        if self.is_resumed:
            self.load()
        for step in range(self.plan.resume * self.is_resumed, STEPS):
            self.before_step(step, self.save)
            self.step(step)
            self.after_step(step)
        self.optimizer.workers.own.drain()

    def before_step(self, step: int, save: Callable[[], None] = lambda: None) -> None:
        plan = self.plan
        saves = step == plan.resume and not self.is_resumed
        if step == plan.resume and self.is_resumed:
            assert_names_no_module(self.folder)
        self.weights[step] = [self.values()]
        if saves and plan.saves_first:
            save()
        if step in plan.changes:  # a resumed job may repeat a change that it has made
            self.optimizer.set_method(METHODS[plan.changes[step]])
        if saves and not plan.saves_first:
            save()
        assert self.optimizer.clock == step
        assert self.optimizer.method.name == METHODS[plan.method_at(step)].name
        self.weights[step].append(self.values())

    def after_step(self, step: int) -> None:
        self.weights[step].append(self.values())
        self.scales[step] = self.loss_scale()

    def values(self) -> Tensor:
        return flat(self.model.parameters())

    def loss_scale(self) -> float:
        return 1.0

    def factor(self, step: int) -> float:
        return torch.inf if self.plan.overflow == (step, self.rank) else 1.0

    def sgd(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.model.parameters(), 1.0, MOMENTUM)

    def wrap(self) -> None:
        raise NotImplementedError

    step = save = load = wrap


class Plain(Training):
    """A loop of the script's own around ``ConsensusOptimizer``, as under MPI."""

    def wrap(self) -> None:
        self.called, self.optimizer = self.wrapped()
        self.scheduler = LambdaLR(self.optimizer, rate)
        self.scaler = torch.amp.GradScaler("cpu", 64.0, enabled=self.can_overflow)

    def wrapped(self) -> tuple[nn.Module, Any]:
        return self.model, self.consensus(self.model)

    def consensus(self, model: nn.Module) -> ConsensusOptimizer:
        options = {"model": model, "replica_size": self.plan.replica_size, "timeout": TIMEOUT}
        return ConsensusOptimizer(self.sgd(), self.method, **options)

    def step(self, step: int) -> None:
        self.optimizer.zero_grad()
        self.scaler.scale(self.factor(step) * loss_of(self.called, self.rank, step)).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        if self.optimizer.step_applied:
            self.scheduler.step()

    def loss_scale(self) -> float:
        return self.scaler.get_scale()

    def others(self) -> list[Any]:
        return [self.scheduler.state_dict(), self.scaler.state_dict()]

    def load_others(self, saved: list[Any]) -> None:
        self.scheduler.load_state_dict(saved[0])
        self.scaler.load_state_dict(saved[1])

    def save(self) -> None:
        checkpoint.save(self.folder, self.model, self.optimizer, self.others())

    def load(self) -> None:
        self.load_others(checkpoint.load(self.folder, self.model, self.optimizer))


class DDP(Plain):
    def wrapped(self) -> tuple[nn.Module, Any]:
        ddp = DistributedDataParallel(self.model)
        return ddp, self.consensus(ddp)


class WithStateDicts(Plain):
    """Each rank saves its own state dicts."""

    def save(self) -> None:
        states = [self.model.state_dict(), self.optimizer.state_dict(), self.others()]
        self.folder.mkdir(exist_ok=True)
        torch.save(states, self.folder / f"{self.rank}.pt")

    def load(self) -> None:
        model, optimizer, others = torch.load(self.folder / f"{self.rank}.pt", weights_only=True)
        self.model.load_state_dict(model)
        self.optimizer.load_state_dict(optimizer)
        self.load_others(others)


class LateDDP(WithStateDicts):
    """The script makes its DDP after the optimizer, and after the load."""

    def step(self, step: int) -> None:
        if self.called is self.model:
            options = {"find_unused_parameters": True, "init_sync": False}
            own = self.values()
            self.called = DistributedDataParallel(self.model, **options)
            assert torch.equal(self.values(), own)
        super().step(step)


class Horovod(WithStateDicts):
    def wrapped(self) -> tuple[nn.Module, Any]:
        from consensus_opt.integrations import horovod as hvd

        options = {"method": self.method, "replica_size": self.plan.replica_size}
        named = self.model.named_parameters()
        return self.model, hvd.DistributedOptimizer(self.sgd(), named, model=self.model, **options)


class FSDP(Plain):
    can_overflow = False

    def wrapped(self) -> tuple[nn.Module, Any]:
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        from consensus_opt.integrations import fsdp

        size = self.plan.replica_size
        shape = (dist.get_world_size() // size, size)
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replica", "shard"))
        fully_shard(self.model, mesh=mesh["shard"])
        return self.model, fsdp.consensus(self.model, self.sgd(), self.method, mesh)

    def values(self) -> Tensor:
        return flat([p.full_tensor() for p in self.model.parameters()])

    def save(self) -> None:
        from consensus_opt.integrations import fsdp

        fsdp.save(self.folder, self.model, self.optimizer)
        torch.save(self.others(), self.folder / f"{self.rank}.pt")

    def load(self) -> None:
        from consensus_opt.integrations import fsdp

        fsdp.load(self.folder, self.model, self.optimizer)
        self.load_others(torch.load(self.folder / f"{self.rank}.pt"))


class ZeRO(Training):
    """In fp16, except at stage 0, where DeepSpeed does not show its master weights."""

    def __init__(self, *arguments: Any, stage: int) -> None:
        super().__init__(*arguments)
        self.stage = stage

    def wrap(self) -> None:
        from consensus_opt.integrations import deepspeed

        config = {
            "train_micro_batch_size_per_gpu": 8,
            "gradient_clipping": 0.0,
            "zero_optimization": {"stage": self.stage, "reduce_bucket_size": 32},
            "zero_allow_untested_optimizer": True,
            "fp16": {"enabled": self.stage > 0, "initial_scale_power": 6, "hysteresis": 1},
            "consensus": {"method": self.method, "replica_size": self.plan.replica_size},
        }
        inner = self.sgd()
        options = {"optimizer": inner, "lr_scheduler": LambdaLR(inner, rate), "config": config}
        self.engine, *_ = deepspeed.initialize(model=self.model, **options)
        self.optimizer = deepspeed.consensus_of(self.engine)

    def step(self, step: int) -> None:
        x, y = batch(self.rank, step)
        outputs = self.engine(x.half() if self.stage else x)
        self.engine.backward(self.factor(step) * nn.functional.cross_entropy(outputs.float(), y))
        self.engine.step()

    def values(self) -> Tensor:
        from deepspeed.utils import safe_get_full_fp32_param

        parameters = self.model.parameters()
        return flat(map(safe_get_full_fp32_param, parameters) if self.stage else parameters)

    def loss_scale(self) -> float:
        return float(self.engine.optimizer.loss_scale) if self.stage else 1.0

    def save(self) -> None:
        self.engine.save_checkpoint(self.folder)

    def load(self) -> None:
        self.engine.load_checkpoint(self.folder)


def half_of(model: nn.Module, rank: int, step: int, half: int) -> Tensor:
    """Return the loss of half a batch: the frameworks accumulate two passes."""
    x, y = (each.chunk(2)[half] for each in batch(rank, step))
    return nn.functional.cross_entropy(model(x), y)


class Framework(Training):
    """On a CPU the frameworks scale no loss."""

    can_overflow = False

    @property
    def options(self) -> dict[str, Any]:
        consensus = {"replica_size": self.plan.replica_size, "timeout": TIMEOUT}
        consensus["total_steps"] = STEPS + 1  # the last step would average the workers
        return {"method": self.method, "consensus": consensus}

    def before_step(self, step: int, save: Callable[[], None] = lambda: None) -> None:
        if step == 0:  # in the constructor, the names of streaming select low-rank gradients
            self.optimizer.set_method(self.method)
        super().before_step(step, save)

    def values(self) -> Tensor:
        with own_weights():
            return super().values()


class Accelerate(Framework):
    def wrap(self) -> None:
        from consensus_opt.integrations.accelerate import Accelerator

        self.accelerator = Accelerator(cpu=True, **self.options)
        self.called, self.optimizer = self.accelerator.prepare(self.model, self.sgd())

    def step(self, step: int) -> None:
        self.optimizer.param_groups[0]["lr"] = rate(step)
        self.optimizer.zero_grad()
        for half in range(2):
            with nullcontext() if half else self.accelerator.no_sync(self.called):
                self.accelerator.backward(half_of(self.called, self.rank, step, half) / 2)
        self.optimizer.step()

    def save(self) -> None:
        self.accelerator.save_state(str(self.folder))
        self.accelerator.wait_for_everyone()

    def load(self) -> None:
        self.accelerator.load_state(str(self.folder))


class Passes(nn.Module):
    """Computes the loss of the next half of a batch, whatever data a framework gives it."""

    def __init__(self, training: Training) -> None:
        super().__init__()
        self.model = training.model
        self.rank = training.rank
        self.count = 2 * training.plan.resume * training.is_resumed

    def forward(self, labels: Tensor) -> dict[str, Tensor]:
        self.count += 1
        return {"loss": half_of(self.model, self.rank, *divmod(self.count - 1, 2))}


class Trainer(Framework):
    def run(self) -> None:
        from transformers import TrainerCallback, TrainingArguments

        from consensus_opt.integrations.huggingface import ConsensusTrainer

        class Callback(TrainerCallback):
            def on_step_begin(_, args: Any, state: Any, control: Any, **given: Any) -> None:
                self.optimizer = given["optimizer"]
                save = partial(trainer._save_checkpoint, trainer.model, None)
                self.before_step(state.global_step, save)

            def on_step_end(_, args: Any, state: Any, control: Any, **given: Any) -> None:
                self.after_step(state.global_step - 1)

        arguments = TrainingArguments(
            str(self.folder),
            max_steps=STEPS,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=2,
            max_grad_norm=0.0,
            use_cpu=True,
            save_strategy="no",
            report_to=[],
            disable_tqdm=True,
        )
        inner = self.sgd()
        trainer = ConsensusTrainer(
            Passes(self),
            arguments,
            train_dataset=[{"labels": torch.zeros(1)}] * 8 * STEPS,
            optimizers=(inner, LambdaLR(inner, rate)),
            callbacks=[Callback()],
            **self.options,
        )
        saved = self.folder / f"checkpoint-{self.plan.resume}"
        trainer.train(resume_from_checkpoint=str(saved) if self.is_resumed else None)


class Lightning(Framework):
    """Each step is an epoch, at whose end Lightning can save and resume."""

    def run(self) -> None:
        import lightning.pytorch as pl

        from consensus_opt.integrations.lightning import ConsensusStrategy

        path = self.folder / "saved.ckpt"
        training = self

        class Module(pl.LightningModule):
            def __init__(self) -> None:
                super().__init__()
                self.passes = Passes(training)

            def training_step(self, labels: Tensor) -> Tensor:
                return self.passes(labels)["loss"]

            def configure_optimizers(self) -> Any:
                return training.sgd()

            def on_load_checkpoint(self, saved: dict[str, Any]) -> None:
                """Begin a whole epoch; Lightning would repeat one batch of the last."""
                progress = saved["loops"]["fit_loop"]["epoch_loop.batch_progress"]
                progress.update(current=dict.fromkeys(progress["current"], 0), is_last_batch=False)

            def on_train_start(self) -> None:
                training.optimizer = self.optimizers()  # Lightning's proxy
                self.before_step()

            def on_train_epoch_end(self) -> None:
                training.after_step(self.global_step - 1)
                if self.global_step < STEPS:
                    self.before_step()

            def before_step(self) -> None:
                training.before_step(self.global_step, partial(trainer.save_checkpoint, path))
                training.optimizer.param_groups[0]["lr"] = rate(self.global_step)

        trainer = pl.Trainer(
            accelerator="cpu",
            devices=dist.get_world_size(),
            strategy=ConsensusStrategy(**self.options),
            max_steps=STEPS,
            accumulate_grad_batches=2,
            use_distributed_sampler=False,
            barebones=True,
        )
        data = torch.utils.data.DataLoader(torch.zeros(2, 1))
        trainer.fit(Module(), data, ckpt_path=path if self.is_resumed else None)


ENGINES: dict[str, Any] = {
    "DDP": DDP,
    "late DDP": LateDDP,
    "FSDP2": FSDP,
    "MPI": Plain,
    "Horovod": Horovod,
    **{f"ZeRO {stage}": partial(ZeRO, stage=stage) for stage in range(4)},
    "Accelerate": Accelerate,
    "Trainer": Trainer,
    "Lightning": Lightning,
}


def can_overflow(engine: str) -> bool:
    return engine != "ZeRO 0" and getattr(ENGINES[engine], "can_overflow", True)
