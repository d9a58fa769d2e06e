"""Applications as in ``applications.py``, whose logs and curves a user watches."""

import os
import sys
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import all_reduce  # a script may import it before the prefix acts

from tests.prefix.applications import ADAM, FOLDER, ZERO, case, connect, loss_of, network
from tests.support.vit import Images, vit

STEPS = 24


def train_unevenly(model: nn.Module, optimizer: Any, rank: int, collective: Any) -> None:
    for step in range(STEPS):
        optimizer.zero_grad()
        loss = loss_of(model, rank, step)
        time.sleep(0.15 * rank)
        collective(loss.detach().clone())
        loss.backward()
        optimizer.step()


def frameworks() -> None:
    import lightning
    from transformers import Trainer, TrainingArguments

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.network = network()

        def training_step(self, step: torch.Tensor) -> Any:
            return loss_of(self.network, self.global_rank, int(step))

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    def forked_rank(rank: int) -> None:
        os.environ["MASTER_PORT"] = "1"  # Accelerate and Lightning find the group, and use no port
        connect(rank)
        case("a slow machine", rank)
        ddp = nn.parallel.DistributedDataParallel(network())
        train_unevenly(ddp, torch.optim.AdamW(ddp.parameters()), rank, all_reduce)
        case("Trainer", rank)
        logging = {"report_to": "tensorboard", "logging_steps": 4, "disable_tqdm": True}
        arguments = TrainingArguments(str(FOLDER), use_cpu=True, max_steps=16, **logging)
        Trainer(vit(), arguments, train_dataset=Images()).train()
        case("Lightning", rank)
        lightning.Trainer(
            devices=2,
            strategy="ddp",
            max_steps=16,
            accumulate_grad_batches=2,
            log_every_n_steps=4,
            logger=lightning.pytorch.loggers.CSVLogger(FOLDER),
            enable_checkpointing=False,
            enable_progress_bar=False,
        ).fit(Module(), torch.utils.data.DataLoader(range(64)))

    torch.multiprocessing.start_processes(forked_rank, nprocs=2, start_method="fork")


def deepspeed() -> None:
    from deepspeed import initialize

    monitor = {"csv_monitor": {"enabled": True, "output_path": str(FOLDER)}}
    config = ZERO | ADAM | monitor | {"gradient_accumulation_steps": 2}
    engine, *_ = initialize(model=network(), config=config)
    for step in range(8):
        engine.backward(loss_of(engine, dist.get_rank(), step))
        engine.step()


def horovod() -> None:
    import horovod.torch as hvd

    hvd.init()
    model = network()
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters()))
    train_unevenly(model, optimizer, hvd.rank(), hvd.allreduce)
    hvd.allgather(torch.zeros(10**6))
    hvd.allreduce(torch.zeros(10**6))


def unseeded() -> None:
    """DDP has to broadcast this model, and the script gathers an evaluation's outputs."""
    dist.init_process_group("gloo")
    torch.manual_seed(rank := dist.get_rank())
    ddp = nn.parallel.DistributedDataParallel(
        nn.Sequential(nn.Linear(64, 1024), nn.Tanh(), nn.Linear(1024, 1024), nn.Linear(1024, 64))
    )
    optimizer = torch.optim.AdamW(ddp.parameters(), 1e-4)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(ddp, rank, step).backward()
        optimizer.step()
        if step == STEPS // 2:
            with torch.no_grad():
                outputs = ddp.module(torch.randn(8192, 64))
            dist.all_gather([torch.empty_like(outputs)] * dist.get_world_size(), outputs)
            dist.all_to_all_single(torch.empty_like(outputs), outputs)
    dist.barrier()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
