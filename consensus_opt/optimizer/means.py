"""Means over the workers of a number, of outputs, and of squared distances; collective calls."""

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.pipeline import Pipeline
from consensus_opt.transports.raise_on_all_ranks import check_equally_many
from consensus_opt.transports.tensors import layout
from consensus_opt.transports.transport import Pending, Transport, total
from consensus_opt.worker.context import Context
from consensus_opt.worker.handshake import Call
from consensus_opt.worker.worker import Worker


def of_number(worker: Worker, value: float | Tensor) -> float:
    """Return the mean of a number over all ranks."""
    context = worker.context
    context.check_outside_join("mean_of()")
    own = _one_number(value, context.transport.batch)
    with context.guard.hold():
        worker.checks.before_call(Call.MEAN_OF)
        own = context.transport.of_worker(own.unsqueeze(-1))
        rows = context.transport.gather(total(own, context.shards) / context.shards.size)
    return float(rows.mean())


def _one_number(value: float | Tensor, batch: tuple[int, ...]) -> Tensor:
    """Return a number, or one for each stacked worker, in float64 and of shape ``batch``."""
    each = f", or {batch[0]}, one for each stacked worker" if batch else ""
    needed = f"mean_of() takes one number{each}; write optimizer.mean_of(loss.mean())"
    try:
        own = torch.as_tensor(value, dtype=torch.float64, device="cpu").detach()
    except (TypeError, ValueError, RuntimeError) as error:
        raise TypeError(f"value is {value!r}; {needed}") from error
    if own.numel() not in (1, math.prod(batch)):
        raise ValueError(f"value is of shape {tuple(own.shape)}; {needed}")
    return own.reshape(batch if own.numel() > 1 else ()).expand(batch)


def of_outputs(worker: Worker, outputs: Tensor) -> Tensor:
    """Return the mean of a tensor over the workers."""
    worker.context.check_outside_join("ensemble()")
    if not outputs.is_floating_point():
        raise TypeError(
            f"outputs are {outputs.dtype}, and ensemble() forms their mean; write "
            "optimizer.ensemble(model(x).softmax(-1)).argmax(-1)"
        )
    mean = outputs.detach().clone(memory_format=torch.contiguous_format)
    transport = worker.context.transport
    with worker.context.guard.hold():
        worker.checks.before_call(Call.ENSEMBLE, {"outputs": layout(mean, transport.batch)})
        transport.mean(mean.view(*transport.batch, -1))
    return mean[0] if transport.batch else mean


@torch.no_grad()
def distances(context: Context, tensors: Sequence[Tensor]) -> dict[int, float]:
    """Return the exact consensus distance of each tensor, by its ``id``.

    That is the root mean square of the workers' distances from their mean. The caller holds the
    guard, and has compared the ranks.
    """
    check_equally_many(context.shards, len(tensors), "the exact consensus distance")
    if not tensors:
        return {}
    x = context.cut(tensors)
    transport = context.transport
    squared = torch.zeros(*x.batch, len(tensors), dtype=torch.float64, device="cpu")
    Pipeline((_compare(transport, x, i, squared) for i in range(len(x))), transport.window).wait()
    rows = transport.gather(total(squared, context.shards))
    return dict(zip(map(id, tensors), rows.mean(0).sqrt().tolist(), strict=True))


def _compare(transport: Transport, x: Buckets, number: int, squared: Tensor) -> Iterator[Pending]:
    """Add to ``squared`` how far the tensors of a bucket are from their mean."""
    values = x.read(number)
    mean = torch.empty_like(values)
    yield transport.start_mean(values, mean)
    difference = mean.sub_(values)
    parts = torch.split(difference, [view.shape[-1] for view in x.views[number]], dim=-1)
    for (tensor, _, _), part in zip(x.cuts[number], parts, strict=True):
        norm = torch.linalg.vector_norm(part, dim=-1, dtype=torch.float64)
        squared[..., tensor] += 0.0 if tensor in x.uncounted else norm.square().cpu()
