"""Training scripts that do not know this package, for ``consensus-opt run``.

Each has a loss scale, buffers and a checkpoint, as its library's manual shows them. None needs a
shared file system. Their methods are collective, except for ``evaluate`` and ``export`` of a script
that has ``may_look_alone``.
"""

import tempfile
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.checkpoint import state_dict as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
lazy import horovod.torch as hvd

from consensus_opt.backends.stores import machine
from consensus_opt.engines.deepspeed import library
from consensus_opt.engines.deepspeed.start import consensus_of
from consensus_opt.patching import patched
from consensus_opt.transports import plain_values
from consensus_opt.transports.raise_on_all_ranks import gather_json, gather_numbers
from consensus_opt.verify import engines, zero
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import CPU, LOSS_SCALE, PASSES, Model, Task

_FULL = dcp.StateDictOptions(full_state_dict=True)


class ModelWithBuffers(Model):
    """A ``Model`` with the statistics of BatchNorm, which depend on the rank and the step."""

    def __init__(self, task: Task, job: VerifyJob) -> None:
        super().__init__(task, job)
        self.norm = nn.BatchNorm1d(4, affine=False, device=job.device, dtype=task.dtype)
        inputs = torch.arange(8, device=job.device).view(2, 4) * (1 + job.rank / job.world.size)
        self._inputs = inputs.to(task.dtype)

    def forward(self, step: int, number: int) -> Tensor:
        self.norm(self._inputs + step)
        return super().forward(step, number)


class Script:
    """A script with DistributedDataParallel, in which rank 0 saves and all ranks load.

    Attributes:
        module: What the script calls in place of the model.
        optimizer: What the script steps.
    """

    optimizer: Any
    dtype = torch.float32
    averages_first_step = True
    """Whether the prefix takes over only in the first step, after its gradients are averaged."""
    saves_all_workers = False
    may_look_alone = True
    """Whether one rank can evaluate and export the model without the others."""

    def __init__(self, job: VerifyJob, task: Task) -> None:
        self._job = job
        self.model = ModelWithBuffers(task, job)
        self.module: Any = self.model
        self._scaler = engines.scaler_for(job, task)
        self._distribute(task)
        self._saved: list[Any] = [self.model, self.optimizer, self._scaler]

    def _distribute(self, task: Task) -> None:
        self.module = engines.in_ddp(self.model)
        self.optimizer = task.inner(self.model.parameters())

    def step(self, step: int) -> None:
        engines.accumulate(self.module, self.optimizer, self._scaler, step)
        self._update()

    def _update(self) -> None:
        """Take the step, or skip it after an overflow."""
        self._scaler.step(self.optimizer)
        self._scaler.update()

    def evaluate(self, step: int) -> Tensor:
        """Return the flattened weights, as a validation before this step sees them."""
        self.model.eval()
        with torch.no_grad():
            self.model(step, 0)
        self.model.train()
        return torch.cat([seen[step] for seen in self.model.history()])

    def export(self) -> dict[str, Tensor]:
        """Return a copy of the model's state dict."""
        return {name: tensor.to(CPU, copy=True) for name, tensor in self._state_dict().items()}

    def _state_dict(self) -> dict[str, Any]:
        return self.model.state_dict()

    def save(self) -> Any:
        """Return what ``load`` needs."""
        return _from_rank_0(self._job, [part.state_dict() for part in self._saved])

    def load(self, checkpoint: Any) -> None:
        for part, state in zip(self._saved, checkpoint, strict=True):
            part.load_state_dict(state)

    def close(self) -> None:
        """Free what the garbage collector does not."""


class FullyShardedScript(Script):
    """Shards the model over all ranks with FSDP2, and saves full state dicts."""

    may_look_alone = False

    def _distribute(self, task: Task) -> None:
        mesh = init_device_mesh(self._job.device.type, (self._job.world.size,))
        for module in *self.model.layers, self.model:
            fully_shard(module, mesh=mesh)
        self.optimizer = task.inner(self.model.parameters())

    def _state_dict(self) -> dict[str, Any]:
        return dcp.get_model_state_dict(self.model, options=_FULL)

    def save(self) -> Any:
        states = dcp.get_state_dict(self.model, self.optimizer, options=_FULL)
        return _from_rank_0(self._job, [*states, self._scaler.state_dict()])

    def load(self, checkpoint: Any) -> None:
        model, inner, scaler = checkpoint
        dcp.set_state_dict(
            self.model,
            self.optimizer,
            model_state_dict=model,
            optim_state_dict=inner,
            options=_FULL,
        )
        self._scaler.load_state_dict(scaler)


class HorovodScript(Script):
    """Rank 0 loads the checkpoint, and Horovod broadcasts it."""

    averages_first_step = False

    def _distribute(self, task: Task) -> None:
        inner, named = task.inner(self.model.parameters()), self.model.named_parameters()
        self.optimizer = hvd.DistributedOptimizer(inner, named, backward_passes_per_step=PASSES)
        hvd.broadcast_parameters(self.model.state_dict(), root_rank=0)

    def _update(self) -> None:
        self.optimizer.synchronize()
        with self.optimizer.skip_synchronize():
            super()._update()

    def load(self, checkpoint: Any) -> None:
        if self._job.rank == 0:
            super().load(checkpoint)
        hvd.broadcast_parameters(self.model.state_dict(), root_rank=0)
        hvd.broadcast_optimizer_state(self.optimizer, root_rank=0)
        self._scaler.load_state_dict(checkpoint[-1])


class DeepSpeedScript(Script):
    """Trains in fp16 at ZeRO stage 2, and saves to a temporary folder on each node."""

    dtype = torch.float16
    averages_first_step = False
    saves_all_workers = True

    def _distribute(self, task: Task) -> None:
        self.optimizer = task.inner(self.model.parameters())
        power = LOSS_SCALE.bit_length() - 1
        config = zero.config_for(task, stage=2, reduce_bucket_size=zero.SMALL_BUFFER) | {
            "fp16": {"enabled": True, "initial_scale_power": power, "hysteresis": 1},
            "checkpoint": {"use_node_local_storage": True},
        }
        deepspeed = library.import_deepspeed()
        # On a CPU, DeepSpeed asks for fast matrix products in fp16, of which this model has none.
        allowing_fp16 = patched(deepspeed.get_accelerator(), is_fp16_supported=lambda: True)
        with allowing_fp16 if self._job.device.type == "cpu" else nullcontext():
            made = deepspeed.initialize(model=self.model, optimizer=self.optimizer, config=config)
        self.module = made[0]

    def step(self, step: int) -> None:
        for number in range(PASSES):
            self.module.backward(PASSES * self.module(step, number))
            self.module.step()

    def save(self) -> Any:
        own = tempfile.TemporaryDirectory(prefix="consensus-opt-verify-")
        places = gather_json(self._job.world, [machine(), own.name])
        folder = next(name for node, name in places if node == machine())
        self.module.save_checkpoint(folder)
        return folder, own  # the folder is removed with that object

    def load(self, checkpoint: Any) -> None:
        folder, own = checkpoint
        self.module.load_checkpoint(folder)
        gather_numbers(self._job.world, [0])  # a barrier
        own.cleanup()

    def close(self) -> None:
        engines.close(self._job, consensus_of(self.module))
        self.module.destroy()


def _from_rank_0(job: VerifyJob, value: Any) -> Any:
    """Return what rank 0 would write with ``torch.save``, as each rank would load it."""
    return plain_values.all_gather(job.world.gather, value)[0]
