"""What a script needs from its library. The plain one averages over the same ranks as we do."""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.nn
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from consensus_opt import ConsensusOptimizer, Method
from tests.differential.scripts import STEPS, Script

NODES = [0, 1], [2, 3]
OPTIONS: dict[str, Any] = {"replica_size": 2, "timeout": 40, "total_steps": STEPS}
SMALL_BUCKET = 300
"""In bytes: one layer."""


class Library:
    """One rank's library; ours if ``method`` is given."""

    rank: int
    method: Method | None = None
    script: Script

    def wrap(self, model: nn.Module, inner: dict[str, tuple[nn.Module, Any]]) -> tuple[Any, list]:
        """Return the model to call, and the optimizers; each comes with its own module."""
        optimizers = [self._wrap(name, *each) for name, each in inner.items()]
        for optimizer in optimizers if self.method and self.script.has_small_buckets else ():
            optimizer._gradient_averager.transport.bucket_bytes = SMALL_BUCKET
        return model, optimizers

    def _wrap(self, name: str, module: nn.Module, inner: Any) -> Any:
        raise NotImplementedError

    def accumulating(self, model: Any) -> AbstractContextManager[Any]:
        """Wrap the passes of a step but the last."""
        return nullcontext()

    def reducing(self, model: Any) -> AbstractContextManager[Any]:
        """Wrap all passes of a step."""
        return nullcontext()

    def synchronize(self, optimizer: Any) -> None:
        """Wait for the averaged gradients."""

    def synchronized(self, optimizer: Any) -> AbstractContextManager[Any]:
        """Wrap a step after ``synchronize``."""
        return nullcontext()


class Torch(Library):
    """DistributedDataParallel."""

    def __init__(self) -> None:
        dist.init_process_group("gloo")
        self.rank = dist.get_rank()
        self._node, _ = dist.new_subgroups_by_enumeration(NODES)

    def wrap(self, model: nn.Module, inner: dict[str, tuple[nn.Module, Any]]) -> tuple[Any, list]:
        script = self.script
        early = [self._wrap(name, *each) for name, each in inner.items() if script.wraps_first]
        ddp = DistributedDataParallel(
            model,
            process_group=None if self.method or script.is_quantized else self._node,
            find_unused_parameters=script.drops_layers or script.heads > 1,
            bucket_cap_mb=SMALL_BUCKET / 2**20 if script.has_small_buckets else None,
            gradient_as_bucket_view=script.keeps_zeros,
            static_graph=script.static_graph,
        )
        return ddp, early or [self._wrap(name, ddp, each) for name, (_, each) in inner.items()]

    def _wrap(self, name: str, module: nn.Module, inner: Any) -> Any:
        if self.method is None:
            return inner
        return ConsensusOptimizer(inner, self.method, model=module, **OPTIONS)

    def accumulating(self, model: Any) -> AbstractContextManager[Any]:
        can_skip = self.script.seed % 4 and not self.script.static_graph  # plain DDP would raise
        return model.no_sync() if can_skip else nullcontext()

    @contextmanager
    def reducing(self, model: Any) -> Iterator[None]:
        if self.script.reduction != "join":
            yield
            return
        with model.join(divide_by_initial_world_size=False):
            yield
        dist.broadcast_object_list(found := [p.grad for p in model.parameters()], 0)
        for p, gradient in zip(model.parameters(), found, strict=True) if self.rank == 3 else ():
            p.grad = gradient  # a joined rank gets none

    def mean(self, value: Tensor) -> Tensor:
        dist.all_reduce(total := value.clone())
        return total / dist.get_world_size()

    def gathered(self, values: Tensor) -> Tensor:
        return torch.cat(torch.distributed.nn.all_gather(values))

    def broadcast(self, model: nn.Module, optimizers: Iterable[Any]) -> None:
        for parameter in model.parameters():
            dist.broadcast(parameter.data, 0)


class Horovod(Library):
    """Horovod's DistributedOptimizer."""

    def __init__(self) -> None:
        self._ours = import_module("consensus_opt.integrations.horovod")
        self._plain = import_module("horovod.torch")
        self._plain.init()
        self.rank = self._plain.rank()
        self._node = [self._plain.add_process_set(ranks) for ranks in NODES][self.rank // 2]

    @property
    def _hvd(self) -> Any:
        return self._ours if self.method else self._plain

    def _wrap(self, name: str, module: nn.Module, inner: Any) -> Any:
        options: dict[str, Any] = {} if self.script.is_quantized else {"process_set": self._node}
        if self.method:
            options = {"method": self.method, "model": module, **OPTIONS}
        if self.script.reduction == "predivide":
            options["gradient_predivide_factor"] = 8.0
        named = [*module.named_parameters(name)]
        passes = self.script.passes
        return self._hvd.DistributedOptimizer(
            inner, named, backward_passes_per_step=passes, **options
        )

    def synchronize(self, optimizer: Any) -> None:
        optimizer.synchronize()

    def synchronized(self, optimizer: Any) -> AbstractContextManager[Any]:
        return optimizer.skip_synchronize()

    def mean(self, value: Tensor) -> Tensor:
        return self._hvd.allreduce(value, name="loss")

    def gathered(self, values: Tensor) -> Tensor:
        return self._hvd.allgather(values)

    def broadcast(self, model: nn.Module, optimizers: Iterable[Any]) -> None:
        self._hvd.broadcast_parameters(model.state_dict(), 0)
        for optimizer in optimizers if self.method else ():  # the plain one may step in it
            self._hvd.broadcast_optimizer_state(optimizer, 0)


class MPI(Library):
    """mpi4py, with which a plain script all-reduces each gradient before it uses it."""

    def __init__(self) -> None:
        self._world = import_module("mpi4py.MPI").COMM_WORLD
        self.rank = self._world.rank
        self._node = self._world.Split(self.rank // 2)

    def _wrap(self, name: str, module: nn.Module, inner: Any) -> Any:
        if self.method is None:
            inner.register_step_pre_hook(lambda *_: self.synchronize(inner))
            return inner
        optimizer = ConsensusOptimizer(inner, self.method, model=module, **OPTIONS)
        optimizer.backward_passes_per_step = self.script.passes
        return optimizer

    def synchronize(self, optimizer: Any) -> None:
        if self.method:
            return
        ranks = self._world if self.script.is_quantized else self._node
        parameters = optimizer.param_groups[0]["params"]
        own = [None if p.grad is None else p.grad.numpy() for p in parameters]
        for p, *of_ranks in zip(parameters, *ranks.allgather(own), strict=True):
            if found := [torch.from_numpy(each) for each in of_ranks if each is not None]:
                p.grad = sum(found) / ranks.size

    def mean(self, value: Tensor) -> Tensor:
        return self._world.allreduce(value) / self._world.size

    def broadcast(self, model: nn.Module, optimizers: Iterable[Any]) -> None:
        model.load_state_dict(self._world.bcast(model.state_dict()))


LIBRARIES = {"torchrun": Torch, "horovodrun-gloo": Horovod, "mpirun": MPI}
