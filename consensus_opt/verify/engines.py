"""Trains the model as a script does under DDP, FSDP2, MPI and Horovod; all calls are collective."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt import ConsensusOptimizer, QuantizedState, quantized_hook
from consensus_opt.backends.ddp import WorkersOfDDP, local_gradients
from consensus_opt.backends.detect import find_transport
from consensus_opt.backends.launcher import local_rank
from consensus_opt.backends.replicas import group_into_workers
from consensus_opt.transports import Transport
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.verify.job import VerifyJob
from consensus_opt.verify.model import LOSS_SCALE, PASSES, Model, Task
lazy from consensus_opt.backends.horovod.gloo import connect as over_horovod
lazy from consensus_opt.backends.mpi.transport import MPITransport
lazy from consensus_opt.engines import horovod as hvd
lazy from consensus_opt.engines.fsdp import optimizer as fsdp

_BUCKET_BYTES = 128 << 10
"""This gives the small model as many buckets as a large one has."""


class Shard(NamedTuple):
    """The range of a flattened gradient that is quantized together.

    ``shape`` is the shape from which the quantization takes its columns.
    """

    start: int
    size: int
    shape: tuple[int, ...]


class Trained(NamedTuple):
    """The result of a training on this rank.

    Attributes:
        history: For each layer, its flattened weights after 0, 1, ... steps.
        shards: This rank's shard of each layer, if the engine shards the gradients.
        has_master_weights: Whether the optimizer has updated a copy of the weights in fp32.
    """

    history: list[Tensor]
    shards: list[Shard] | None = None
    has_master_weights: bool = False


type Trainer = Callable[[VerifyJob, Task], Trained]


def ddp(job: VerifyJob, task: Task, calls_local_gradients: bool = False) -> Trained:
    """Train with DistributedDataParallel and a ``ConsensusOptimizer``."""
    transport = _shared(job, "torch", lambda: find_transport(job.timeout, job.replica_size))
    model = Model(task, job)
    wrapper = in_ddp(model)
    if calls_local_gradients:
        local_gradients(wrapper, transport.group if isinstance(transport, WorkersOfDDP) else None)
    inner = task.inner(model.parameters())
    optimizer = ConsensusOptimizer(inner, task.method, model=wrapper, transport=transport)
    return _fit(job, task, wrapper, optimizer)


def hook(job: VerifyJob, task: Task) -> Trained:
    """Train with ``quantized_hook``, and with gradients that are views of DDP's buckets."""
    model = Model(task, job)
    wrapper = in_ddp(model, gradient_as_bucket_view=True)
    wrapper.register_comm_hook(QuantizedState(replica_size=job.replica_size), quantized_hook)
    return _fit(job, task, wrapper, task.inner(model.parameters()))


def fsdp2(job: VerifyJob, task: Task) -> Trained:
    """Train with each layer sharded over the ranks of a worker."""
    if "mesh" not in job.connections:
        job.connections["mesh"] = init_device_mesh(
            job.device.type, (job.workers, job.replica_size), mesh_dim_names=("replica", "shard")
        )
    mesh = job.connections["mesh"]
    model = Model(task, job)
    for module in *model.layers, model:
        fully_shard(module, mesh=mesh["shard"])
    optimizer = fsdp.consensus(model, task.inner(model.parameters()), task.method, mesh)
    history = _fit(job, task, model, optimizer).history
    close(job, optimizer)
    return Trained(history, [_rows_of_rank(job, shape) for shape in task.shapes])


def _rows_of_rank(job: VerifyJob, shape: tuple[int, ...]) -> Shard:
    """Return the shard that FSDP gives this rank, which cuts the first axis as ``chunk`` does."""
    chunks = torch.empty(shape, device="meta").chunk(job.replica_size)
    index = job.rank % job.replica_size
    if index >= len(chunks):
        return Shard(0, 0, shape)
    return Shard(index * chunks[0].numel(), chunks[index].numel(), chunks[index].shape)


def mpi(job: VerifyJob, task: Task) -> Trained:
    """Train with a ``ConsensusOptimizer`` over MPI."""

    def connect() -> Transport:
        return group_into_workers(MPITransport(timeout=job.timeout), job.replica_size, local_rank())

    transport = _shared(job, "mpi", connect)
    model = Model(task, job)
    inner = task.inner(model.parameters())
    optimizer = ConsensusOptimizer(inner, task.method, model=model, transport=transport)
    optimizer.backward_passes_per_step = PASSES
    return _fit(job, task, model, optimizer)


def horovod(job: VerifyJob, task: Task, name: str | None = None) -> Trained:
    """Train with our ``DistributedOptimizer``, over the transport of this name."""
    transport = _shared(
        job, f"horovod {name}", lambda: over_horovod(None, job.timeout, job.replica_size, name)
    )
    model = Model(task, job)
    optimizer = hvd.DistributedOptimizer(
        task.inner(model.parameters()),
        model.named_parameters(),
        backward_passes_per_step=PASSES,
        method=task.method,
        transport=transport,
    )
    return _fit(job, task, model, optimizer)


def close(job: VerifyJob, optimizer: ConsensusOptimizer) -> None:
    """Free an optimizer's communicators once no rank uses them; it must not share them."""
    if job.device.type == "cuda":
        torch.cuda.synchronize()
    gather_numbers(job.world, [0])  # a barrier
    optimizer.transport.abandon()
    optimizer.workers.shards.abandon()


def _shared(job: VerifyJob, name: str, connect: Callable[[], Transport]) -> Transport:
    """Return the transport of this name, and connect it only the first time."""
    key = name, job.replica_size
    if key not in job.connections:
        job.connections[key] = connect()
    transport: Transport = job.connections[key]
    transport.bucket_bytes = _BUCKET_BYTES
    return transport


def in_ddp(model: Model, **options: Any) -> DDP:
    """Wrap the model, with small buckets."""
    megabytes: Any = _BUCKET_BYTES / 2**20  # DDP takes a fraction, although it declares an int
    return DDP(model, bucket_cap_mb=megabytes, **options)


def scaler_for(job: VerifyJob, task: Task) -> GradScaler:
    """Return a scaler, which does nothing unless the task has overflows."""
    return GradScaler(job.device.type, LOSS_SCALE, enabled=bool(task.overflows))


def accumulate(
    model: nn.Module, optimizer: torch.optim.Optimizer, scaler: GradScaler, step: int
) -> None:
    """Compute the gradients of a step, which the last of its passes averages."""
    optimizer.zero_grad()
    for number in range(PASSES):
        is_last = number == PASSES - 1
        getattr(model, "set_requires_gradient_sync", lambda _: None)(is_last)  # FSDP2
        with model.no_sync() if isinstance(model, DDP) and not is_last else nullcontext():
            scaler.scale(model(step, number)).backward()


def _fit(job: VerifyJob, task: Task, model: Any, optimizer: torch.optim.Optimizer) -> Trained:
    """Take the task's steps, and a last forward pass that sees the final weights."""
    scaler = scaler_for(job, task)
    for step in range(task.steps):
        accumulate(model, optimizer, scaler, step)
        scaler.step(optimizer)
        scaler.update()
    with torch.no_grad():
        model.eval()(task.steps, 0)
    if isinstance(optimizer, ConsensusOptimizer):
        # Leave no round in flight. Horovod's optimizer gives this method another meaning.
        ConsensusOptimizer.synchronize(optimizer)
    return Trained((model.module if isinstance(model, DDP) else model).history())
