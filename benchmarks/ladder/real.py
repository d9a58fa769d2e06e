"""A job of real processes, each in its own network namespace. Its passes mostly sleep."""

import copy
import os
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from benchmarks import network
from benchmarks.ladder.jobs import MODELS, OPTIMIZERS, Job, Model
from benchmarks.network import delay
from consensus_opt import ConsensusOptimizer, RoundRecord, quantized_gradients
from consensus_opt.integrations import deepspeed, fsdp

_SLEEP = 0.12
_BATCH, _CLASSES, _STAGES = 8, 10, 4
_BARE_STEPS = 4
OPEN = 1e9
"""The bytes/s of the link while nothing is timed."""


class _Stage(nn.Module):
    """Some blocks, which sleep for a time in the forward pass and twice as long in the backward."""

    def __init__(self, model: Model, seconds: float) -> None:
        super().__init__()
        self._seconds = seconds
        self.blocks = nn.ModuleList(
            nn.Sequential(
                nn.Linear(model.width, model.hidden, model.has_biases),
                nn.GELU(),
                nn.Linear(model.hidden, model.width, model.has_biases),
            )
            for _ in range(model.blocks // _STAGES)
        )

    def forward(self, x: Tensor) -> Tensor:
        time.sleep(self._seconds)
        for block in self.blocks:
            x = x + block(x) / len(self.blocks)
        x.register_hook(lambda _: time.sleep(2 * self._seconds))
        return x


class RealTraining:
    """One rank, which is a whole node.

    Attributes:
        computation: The seconds of a step without a network.
        patience: The seconds after which a window of slow steps ends early.
    """

    patience = 3.0

    def __init__(self, job: Job, rank: int, namespaces: Sequence[str]) -> None:
        self._job = job
        self._rank = rank
        self._namespaces = namespaces
        self.records: list[RoundRecord] = []
        dist.destroy_process_group()
        delay.enter(namespaces[rank])
        alone = {"LOCAL_RANK": "0", "LOCAL_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
        os.environ.update(network.environment(rank, job.nodes), **alone, DS_ACCELERATOR="cpu")
        dist.init_process_group("gloo")
        if job.engine == "Horovod":
            from benchmarks.ladder import horovod

            horovod.start(rank, job.nodes)
        torch.manual_seed(0)
        self._centres = 0.1 * torch.randn(_CLASSES, MODELS[job.model].width)
        self.computation = self._time_bare_steps()
        model = self._new_model()
        self._bytes = sum(each.nbytes for each in model.parameters())
        self._wrap(model)
        torch.manual_seed(1 + rank)

    def twin(self) -> RealTraining:
        """Return a second training in the same process, with a model of its own; collective."""
        other = copy.copy(self)
        other.records = []
        other._wrap(self._new_model())
        return other

    def _new_model(self) -> nn.Module:
        seconds = _SLEEP / 3 / _STAGES / self._job.passes
        return nn.Sequential(*(_Stage(MODELS[self._job.model], seconds) for _ in range(_STAGES)))

    def _inner(self, model: nn.Module) -> Any:
        return OPTIMIZERS[self._job.optimizer](model.parameters())

    def _time_bare_steps(self) -> float:
        model = self._new_model()
        optimizer = self._inner(model)
        seconds = []
        for _ in range(_BARE_STEPS):
            begun = self.now()
            for _ in range(self._job.passes):
                self._loss(model).backward()
            optimizer.step()
            optimizer.zero_grad()
            seconds.append(self.now() - begun)
        return self.slowest(min(seconds))

    def _wrap(self, model: nn.Module) -> None:
        job = self._job
        method = quantized_gradients()
        options: dict[str, Any] = {"telemetry": self.records.append}
        self._model: Any = model
        if job.engine == "ZeRO":
            config = {
                "train_micro_batch_size_per_gpu": _BATCH,
                "gradient_accumulation_steps": job.passes,
                "zero_optimization": {"stage": 2},
                "zero_allow_untested_optimizer": True,
                "consensus": {"method": "quantized_gradients", **options},
            }
            self._model, *_ = deepspeed.initialize(None, model, self._inner(model), config=config)
            self.optimizer: Any = deepspeed.consensus_of(self._model)
        elif job.engine == "FSDP2":
            mesh = init_device_mesh("cpu", (job.nodes, 1), mesh_dim_names=("replica", "shard"))
            for module in (*model.children(), model):
                fully_shard(module, mesh=mesh["shard"])
            self.optimizer = fsdp.consensus(model, self._inner(model), method, mesh, **options)
        elif job.engine == "Horovod":
            from benchmarks.ladder import horovod

            options |= {"method": method, "backward_passes_per_step": job.passes}
            named = model.named_parameters()
            self.optimizer = horovod.DistributedOptimizer(self._inner(model), named, **options)
        else:
            self._model = nn.parallel.DistributedDataParallel(model)
            inner = self._inner(model)
            self.optimizer = ConsensusOptimizer(inner, method, model=self._model, **options)

    def _loss(self, model: nn.Module) -> Tensor:
        labels = torch.randint(_CLASSES, (_BATCH,))
        x = self._centres[labels]
        return nn.functional.cross_entropy(model(x + torch.randn_like(x))[:, :_CLASSES], labels)

    def _averaging(self, averages: bool) -> AbstractContextManager[Any]:
        engine = self._job.engine
        if engine == "FSDP2":
            self._model.set_requires_gradient_sync(averages)
        return self._model.no_sync() if engine == "DDP" and not averages else nullcontext()

    def step(self) -> None:
        job = self._job
        if job.collective == "all_reduce":
            dist.all_reduce(torch.ones(()))
        if job.engine == "ZeRO":
            for _ in range(job.passes):
                self._model.backward(self._loss(self._model))
                self._model.step()
            return
        for number in range(job.passes):
            with self._averaging(job.averages(number)):
                self._loss(self._model).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def set_link(self, link: float) -> None:
        if self._rank == 0:
            bandwidth = network.bandwidth_for(self._bytes, link * self.computation)
            network.set_bandwidth(self._namespaces, min(OPEN, bandwidth))

    def now(self) -> float:
        return time.perf_counter()

    def slowest(self, seconds: float) -> float:
        """Return the largest value of all ranks."""
        largest = torch.tensor(seconds, dtype=torch.float64)
        dist.all_reduce(largest, dist.ReduceOp.MAX)
        return largest.item()
