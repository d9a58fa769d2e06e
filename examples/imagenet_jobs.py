"""What differs in `imagenet.py` between torch.distributed, Horovod, MPI and DeepSpeed.

Your own script needs one of these classes. Without a method each is its library's plain baseline,
which averages gradients in every step.
"""

import json
import shutil
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from consensus_opt import ConsensusOptimizer, JsonLines, Method, checkpoint
from consensus_opt.integrations.environment import init_process_group, local_rank, place


class Job:
    """One rank of a job. `consensus` is its ConsensusOptimizer, and None in the baseline."""

    rank, size, consensus = 0, 1, None
    fp16_allreduce = False
    powersgd = None
    powersgd_start = None
    powersgd_bf16 = False
    broadcast_buffers = True
    bucket_cap_mb = None

    def __init__(self, folder: Path, replica_size: int | str | None, clip: float) -> None:
        self.folder, self.replica_size, self.clip = folder, replica_size, clip
        gpus = torch.cuda.device_count()
        self.device = torch.device("cuda", local_rank() % gpus) if gpus else torch.device("cpu")
        if gpus:
            torch.cuda.set_device(self.device)
        self.scaler = torch.amp.GradScaler(self.device.type, enabled=gpus > 0)
        self.connect()

    def connect(self) -> None:
        if here := place():  # whatever the launcher
            if not dist.is_initialized():
                init_process_group("nccl" if self.device.type == "cuda" else "gloo")
            self.rank, self.size = here.rank, here.size

    def prepare(self, model: nn.Module, optimizer: Any, method: Method | None, steps: int) -> None:
        self.model = self.forward = model
        self.optimizer = optimizer
        sends_gradients = not method or method.keeps_workers_identical
        if dist.is_initialized() and (self.replica_size or sends_gradients):
            # All ranks have built the model from the same seed, so DDP need not broadcast it.
            self.forward = DistributedDataParallel(
                model, init_sync=False, bucket_cap_mb=self.bucket_cap_mb
            )
            self.forward.broadcast_buffers = self.broadcast_buffers
            if self.fp16_allreduce:
                self.forward.register_comm_hook(None, fp16_compress_hook)
            if self.powersgd:
                from imagenet_powersgd import register_powersgd

                register_powersgd(
                    self.forward, self.powersgd, steps, self.powersgd_start, self.powersgd_bf16
                )
        if method:
            self.consensus = self.optimizer = ConsensusOptimizer(
                optimizer, method, model=self.forward, **self.options(steps)
            )

    def options(self, steps: int) -> dict[str, Any]:
        records = JsonLines(self.folder / f"rounds-{self.rank}.jsonl")
        return {
            "replica_size": self.replica_size,
            "total_steps": steps,
            "telemetry": records,
            "broadcast": False,  # as in the baselines, each rank builds the model from one seed
        }

    def loss(self, images: Tensor, labels: Tensor, criterion: nn.Module) -> Tensor:
        with torch.autocast("cuda", enabled=images.is_cuda):
            return criterion(self.forward(images), labels)

    def step(self, loss: Tensor) -> None:
        self.optimizer.zero_grad()
        self.scaler.scale(loss).backward()
        if self.consensus:
            self.consensus.report_loss(loss)  # lsgd needs it
        with self.reduced_gradients():
            if self.clip:
                self.scaler.unscale_(self.optimizer)
                nn.utils.clip_grad_norm_(self.model.parameters(), self.clip)
            self.scaler.step(self.optimizer)
        self.scaler.update()

    def reduced_gradients(self) -> AbstractContextManager[Any]:
        return nullcontext()

    def whole_model(self) -> nn.Module:
        """Return the model with all of its weights; all ranks have to call this."""
        return self.model

    def sum(self, values: Tensor) -> Tensor:
        if dist.is_initialized():
            dist.all_reduce(values)
        return values

    def average(self, tensors: list[Tensor]) -> None:
        """Average in place, with one all-reduce, since each costs the link's latency."""
        mean = self.sum(torch.cat([each.flatten() for each in tensors])).div_(self.size)
        sizes = [each.numel() for each in tensors]
        for tensor, values in zip(tensors, mean.split(sizes), strict=True):
            tensor.copy_(values.view(tensor.shape))

    def evaluate_and_save(self, evaluate: Callable[[], None], extra: dict[str, Any]) -> None:
        """Call `evaluate` while the model holds the mean of all workers, and save a checkpoint."""
        extra |= {"scaler": self.scaler.state_dict()}
        if self.consensus:
            saved = checkpoint.save(
                self.folder, self.model, self.consensus, extra, evaluate=evaluate
            )
            older = sorted(each for each in self.folder.glob("step-*") if each < saved)
            for each in older[:-1]:  # keeps the last two; another rank may delete it first
                shutil.rmtree(each, ignore_errors=True)
            return
        buffers = list(filter(torch.is_floating_point, self.model.buffers()))
        if buffers and not self.broadcast_buffers:
            self.average(buffers)
        evaluate()
        if self.rank == 0:
            states = self.model.state_dict(), self.optimizer.state_dict(), extra
            checkpoint.write(self.folder / "baseline.pt", states)

    def load(self) -> dict[str, Any]:
        """Resume, and return the saved `extra`; an empty dict if there is no checkpoint."""
        try:
            if self.consensus:
                extra = checkpoint.load(self.folder, self.model, self.consensus)
            else:
                weights, state, extra = checkpoint.read(self.folder / "baseline.pt")
                self.model.load_state_dict(weights)
                self.optimizer.load_state_dict(state)
        except FileNotFoundError:
            return {}
        self.scaler.load_state_dict(extra["scaler"])
        return extra


class Horovod(Job):
    def connect(self) -> None:
        import consensus_opt.integrations.horovod as hvd  # in place of horovod.torch

        hvd.init()
        self.hvd, self.rank, self.size = hvd, hvd.rank(), hvd.size()

    def prepare(self, model: nn.Module, optimizer: Any, method: Method | None, steps: int) -> None:
        self.model = self.forward = model
        if method:
            self.consensus = self.optimizer = self.hvd.DistributedOptimizer(
                optimizer, method=method, model=model, **self.options(steps)
            )
        else:
            import horovod.torch as plain

            model.to(memory_format=torch.contiguous_format)  # it refuses channels_last gradients
            sent = plain.Compression.fp16 if self.fp16_allreduce else plain.Compression.none
            self.optimizer = plain.DistributedOptimizer(optimizer, model.named_parameters(), sent)

    def reduced_gradients(self) -> AbstractContextManager[Any]:
        self.optimizer.synchronize()
        return self.optimizer.skip_synchronize()

    def sum(self, values: Tensor) -> Tensor:
        return self.hvd.allreduce(values, op=self.hvd.Sum)


class MPI(Job):
    def connect(self) -> None:
        from mpi4py.MPI import COMM_WORLD

        self.world, self.rank, self.size = COMM_WORLD, COMM_WORLD.rank, COMM_WORLD.size

    def reduced_gradients(self) -> AbstractContextManager[Any]:
        if not self.consensus:
            self.average([p.grad for p in self.model.parameters() if p.grad is not None])
        return nullcontext()

    def sum(self, values: Tensor) -> Tensor:
        total = torch.empty(values.shape, dtype=values.dtype)
        self.world.Allreduce(values.cpu().contiguous().numpy(), total.numpy())
        return total


class DeepSpeed(Job):
    """The method, the precision and clipping are in the JSON; this fills in what is "auto"."""

    def __init__(self, folder: Path, file: Path, batch_size: int, baseline: bool) -> None:
        self.config = json.loads(file.read_text())
        if self.config.get("train_micro_batch_size_per_gpu", "auto") == "auto":
            self.config["train_micro_batch_size_per_gpu"] = batch_size
        if baseline:
            self.config.pop("consensus", None)
        super().__init__(folder, None, 0.0)

    def connect(self) -> None:
        import deepspeed

        deepspeed.init_distributed()
        self.deepspeed, self.rank, self.size = deepspeed, dist.get_rank(), dist.get_world_size()

    def prepare(self, model: nn.Module, optimizer: Any, method: None, steps: int) -> None:
        from consensus_opt.integrations.deepspeed import consensus_of

        if block := self.config.get("consensus"):
            block.setdefault("telemetry", str(self.folder / "rounds-{rank}.jsonl"))
            if block.get("total_steps", "auto") == "auto":
                block["total_steps"] = steps
        if self.fp16_allreduce:
            self.config["communication_data_type"] = "fp16"
        self.model = model.to(memory_format=torch.contiguous_format)  # ZeRO flattens parameters
        is_sharded = self.config.get("zero_optimization", {}).get("stage") == 3
        self.gathered = deepcopy(model) if is_sharded else None
        self.engine, self.optimizer, *_ = self.deepspeed.initialize(
            model=model, optimizer=optimizer, config=self.config
        )
        self.consensus = consensus_of(self.engine) if block else None

    def loss(self, images: Tensor, labels: Tensor, criterion: nn.Module) -> Tensor:
        dtype = next(self.model.parameters()).dtype
        return criterion(self.engine(images.to(dtype)).float(), labels)

    def step(self, loss: Tensor) -> None:
        self.engine.backward(loss)
        self.engine.step()

    def whole_model(self) -> nn.Module:
        if self.gathered is None:
            return self.model
        with self.deepspeed.zero.GatheredParameters(list(self.model.parameters())):
            self.gathered.load_state_dict(self.model.state_dict())
        return self.gathered

    def evaluate_and_save(self, evaluate: Callable[[], None], extra: dict[str, Any]) -> None:
        with self.consensus.averaged() if self.consensus else nullcontext():
            evaluate()
        tag = "odd" if extra["epoch"] % 2 else "even"  # keeps the last two
        self.engine.save_checkpoint(self.folder, tag, {"extra": extra})

    def load(self) -> dict[str, Any]:
        if not (self.folder / "latest").exists():
            return {}
        return self.engine.load_checkpoint(self.folder)[1]["extra"]


JOBS = {"torch": Job, "horovod": Horovod, "mpi": MPI}
