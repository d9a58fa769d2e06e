"""How the users of each library wrap a model, take a step, and read or load the weights."""

import copy
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache, partial
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR

from tests.differential.habits.scripts import RANKS, Network, Script, make_optimizer, rate

MAX_NORM = 5.0


@cache
def own_group() -> Any:
    return dist.new_group()


def broadcast_on_own_group(tensor: Tensor, root: int) -> None:
    dist.broadcast(tensor, root, own_group())


class Library:
    """A script's objects under torch.distributed.

    Attributes:
        own: The model itself.
        model: The wrapper that the script calls.
    """

    model: Any
    optimizer: Any

    def __init__(self, script: Script, rank: int) -> None:
        self.script = script
        self.rank = rank
        self.own = Network(script)
        self.scaler = torch.amp.GradScaler("cpu", 1024.0, enabled=script.guard == "scaler")
        self.wrap()

    def wrap(self) -> None:
        raise NotImplementedError

    def new_optimizer(self, parameters: Any) -> Any:
        return make_optimizer(self.script, parameters, self.rank, self.broadcast)

    def schedule(self) -> None:
        self.scheduler = LambdaLR(self.optimizer, rate)

    broadcast = staticmethod(broadcast_on_own_group)

    def barrier(self) -> None:
        dist.barrier()

    def mean(self, value: Tensor) -> Tensor:
        dist.all_reduce(total := value.detach().clone())
        return total / RANKS

    def training(self) -> AbstractContextManager[Any]:
        return nullcontext()

    def accumulating(self) -> AbstractContextManager[Any]:
        return nullcontext()

    def backward(self, loss: Tensor) -> None:
        self.scaler.scale(loss / self.script.passes).backward()

    def clip(self) -> Tensor:
        self.scaler.unscale_(self.optimizer)
        return nn.utils.clip_grad_norm_(self.own.parameters(), MAX_NORM)

    def step(self) -> None:
        self.scaler.step(self.optimizer)

    def update(self) -> bool:
        """Take a step unless the gradients are bad; the scheduler counts only real updates."""
        is_finite = bool(self.clip().isfinite())
        scale = self.scaler.get_scale()
        if is_finite or self.scaler.is_enabled():
            self.step()
            self.scaler.update()
        has_updated = self.scaler.get_scale() >= scale if self.scaler.is_enabled() else is_finite
        if has_updated:
            self.scheduler.step()
        return has_updated

    def zero_grad(self) -> None:
        self.own.zero_grad()

    def weight(self) -> Tensor:
        """Read one weight, without a call of any module."""
        return next(self.own.layers.parameters()).detach().clone()

    def state(self) -> dict[str, Tensor]:
        return copy.deepcopy(self.own.state_dict())

    def load(self, state: dict[str, Tensor]) -> None:
        self.own.load_state_dict(state)


class DDP(Library):
    def wrap(self) -> None:
        self.model = DistributedDataParallel(self.own)
        self.masters = []
        if self.script.update == "master copies":
            self.masters = [nn.Parameter(each.detach().clone()) for each in self.own.parameters()]
        self.optimizer = self.new_optimizer(self.masters or self.model.parameters())
        self.schedule()

    def training(self) -> AbstractContextManager[Any]:
        return self.model.join() if self.script.update == "join" else nullcontext()

    def accumulating(self) -> AbstractContextManager[Any]:
        return self.model.no_sync()

    def step(self) -> None:
        pairs = list(zip(self.masters, self.own.parameters(), strict=False))
        for master, parameter in pairs:
            master.grad = parameter.grad
        super().step()
        for master, parameter in pairs:
            parameter.data.copy_(master.data)


class Accelerate(Library):
    def wrap(self) -> None:
        self.accelerator = import_module("accelerate").Accelerator(cpu=True)
        self.optimizer = self.new_optimizer(self.own.parameters())
        self.schedule()
        self.model, self.optimizer = self.accelerator.prepare(self.own, self.optimizer)

    def barrier(self) -> None:
        self.accelerator.wait_for_everyone()

    def accumulating(self) -> AbstractContextManager[Any]:
        return self.accelerator.no_sync(self.model)

    def backward(self, loss: Tensor) -> None:
        self.accelerator.backward(loss / self.script.passes)

    def clip(self) -> Tensor:
        return self.accelerator.clip_grad_norm_(self.model.parameters(), MAX_NORM)

    def state(self) -> dict[str, Tensor]:
        return copy.deepcopy(self.accelerator.get_state_dict(self.model))


class FSDP(Library):
    def wrap(self) -> None:
        fully_shard = import_module("torch.distributed.fsdp").fully_shard
        self.model = fully_shard(self.own, mesh=hybrid_mesh(self.script.replica_size))
        self.optimizer = self.new_optimizer(self.model.parameters())
        self.schedule()

    def clip(self) -> Tensor:
        return super().clip().full_tensor()

    def weight(self) -> Tensor:
        weight = next(self.own.layers.parameters())
        return weight.full_tensor() if hasattr(weight, "full_tensor") else weight

    def state(self) -> dict[str, Tensor]:
        return {
            name: (each.full_tensor() if hasattr(each, "full_tensor") else each).clone()
            for name, each in self.own.state_dict().items()
        }

    def load(self, state: dict[str, Tensor]) -> None:
        states = import_module("torch.distributed.checkpoint.state_dict")
        options = states.StateDictOptions(full_state_dict=True)
        self.own.reshard()  # FSDP leaves the root's parameters gathered after an evaluation
        states.set_model_state_dict(self.own, dict(state), options=options)


@cache
def hybrid_mesh(size: int) -> Any:
    names = "replicate", "shard"
    return dist.device_mesh.init_device_mesh("cpu", (RANKS // size, size), mesh_dim_names=names)


class Horovod(Library):
    def wrap(self) -> None:
        self.hvd = import_module("horovod.torch")
        self.model = self.own
        self.optimizer = self.hvd.DistributedOptimizer(
            self.new_optimizer(self.own.parameters()),
            self.own.named_parameters(),
            backward_passes_per_step=self.script.passes,
        )
        self.hvd.broadcast_parameters(self.own.state_dict(), 0)
        self.schedule()

    def broadcast(self, tensor: Tensor, root: int) -> None:
        self.hvd.broadcast_(tensor, root, name="weights")

    def barrier(self) -> None:
        self.hvd.barrier()

    def mean(self, value: Tensor) -> Tensor:
        return self.hvd.allreduce(value.detach(), name="mean")

    def clip(self) -> Tensor:
        self.optimizer.synchronize()
        return super().clip()

    def step(self) -> None:
        with self.optimizer.skip_synchronize():
            super().step()


class ZeRO(Library):
    """In fp16 if there are bad batches, and otherwise in fp32."""

    def __init__(self, script: Script, rank: int, stage: int) -> None:
        self.stage = stage
        super().__init__(script, rank)

    def wrap(self) -> None:
        self.deepspeed = import_module("deepspeed")
        is_fp16 = self.script.bad_batch != "nothing"
        config = {
            "train_micro_batch_size_per_gpu": 32,
            "gradient_accumulation_steps": self.script.passes,
            "gradient_clipping": MAX_NORM,
            "zero_optimization": {"stage": self.stage, "reduce_bucket_size": 1000},
            "zero_allow_untested_optimizer": True,
            "fp16": {"enabled": is_fp16, "initial_scale_power": 10, "hysteresis": 1},
        }
        self.optimizer = self.new_optimizer(self.own.parameters())
        self.schedule()
        self.model, *_ = self.deepspeed.initialize(
            model=self.own, optimizer=self.optimizer, lr_scheduler=self.scheduler, config=config
        )

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        yield
        self.model.step()

    def backward(self, loss: Tensor) -> None:
        self.model.backward(loss)

    def update(self) -> bool:
        skipped = self.model.skipped_steps
        self.model.step()
        return self.model.skipped_steps == skipped

    def zero_grad(self) -> None:
        """The engine's step does that."""

    def _gathered(self, **options: Any) -> AbstractContextManager[Any]:
        parameters = list(self.own.parameters())
        return self.deepspeed.zero.GatheredParameters(parameters, **options)

    def weight(self) -> Tensor:
        with self._gathered():
            return super().weight()

    def state(self) -> dict[str, Tensor]:
        with self._gathered():
            return {name: each.clone() for name, each in self.own.state_dict().items()}

    def load(self, state: dict[str, Tensor]) -> None:
        with self._gathered(modifier_rank=0):
            super().load(state)


LIBRARIES: dict[str, Any] = {
    "DDP": DDP,
    "Accelerate": Accelerate,
    "FSDP2": FSDP,
    "Horovod": Horovod,
    **{f"ZeRO {stage}": partial(ZeRO, stage=stage) for stage in range(4)},
}
