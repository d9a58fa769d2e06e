"""Hands the buckets of DistributedDataParallel to an exchange, from its communication hook."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import wraps
from inspect import signature
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends.gradients.autograd import is_in_backward
from consensus_opt.backends.gradients.buckets import fill
from consensus_opt.deprecation import moved
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._layout import Gradient
from consensus_opt.transports import Pending

_CHUNK_BYTES, _CHUNK_BYTES_ALONE = 32 << 20, 8 << 20
"""DDP's usual buckets stay whole, unless a rank is alone in its node, and has all residuals."""
_HOOKS: WeakKeyDictionary[DDP, BucketHook] = WeakKeyDictionary()


def hook_ddp(exchange: Exchange, ddp: DDP, number: int = 0) -> None:
    """Let a connected exchange average all gradients of its ``number``-th DDP.

    If a DDP is given to several exchanges, as by several optimizers, the newest one averages.
    """
    if ddp.process_group.size() != exchange.ranks:
        raise ValueError(
            f"DistributedDataParallel spans {ddp.process_group.size()} ranks, and "
            f"quantized_gradients() averages over {exchange.ranks}; give DDP and the optimizer "
            "the same ranks, as by leaving out process_group= and transport="
        )
    if getattr(ddp, "_use_python_reducer", False):
        raise ValueError(
            'torch._dynamo.config.optimize_ddp is "python_reducer", and quantized_gradients() '
            "needs the buckets of DDP's own reducer; leave that setting at its default, True"
        )
    if ddp not in _HOOKS:
        hook = BucketHook()
        try:
            ddp.register_comm_hook(hook, _average)
        except RuntimeError as error:
            raise RuntimeError(
                "DistributedDataParallel has a communication hook already, and takes only one; "
                "leave register_comm_hook() out, because quantized_gradients() compresses the "
                "gradients. To change the method of a running script, make a new DDP"
            ) from error
        _HOOKS[ddp] = hook
    _HOOKS[ddp].serve(ddp, exchange, number)


def advice_on_buffers(found: Iterable[DDP]) -> str:
    """Say how to stop the blocking broadcast that DDP makes in each step, if it makes one."""
    if not any(each.broadcast_buffers and each.modules_buffers for each in found):
        return ""
    name = "forward_sync_buffers"  # older releases of torch know it by another name
    name = name if name in signature(DDP).parameters else "broadcast_buffers"
    return (
        "DDP broadcasts the model's buffers, such as BatchNorm's statistics, between the nodes in "
        f"each forward pass, and waits for that; to stop it, write DDP(model, {name}=False)."
    )


class BucketHook:
    """The state of the communication hook. A copy of a DDP has no hook, and so needs none."""

    def __init__(self) -> None:
        self.ddp: Any = lambda: None
        self._started: list[tuple[list[Pending], Any, torch.Tensor]] = []
        self._index = -1  # of this pass's latest bucket

    def serve(self, ddp: DDP, exchange: Exchange, number: int = 0) -> None:
        """From now on, give this exchange the buckets of its ``number``-th DDP."""
        exchange.is_under_ddp = True
        self.ddp, self.exchange = ref(ddp), exchange
        self.names = {id(p): f"{number} {i}" for i, p in enumerate(ddp._module_parameters)}

    def average(self, bucket: Any) -> Any:
        """Start a bucket. The last one waits for all, so that errors reach ``backward()``."""
        flat, ddp = bucket.buffer(), self.ddp()
        if ddp._join_config.enable and not ddp._divide_by_initial_world_size:
            flat.div_(_share_with_data(ddp, flat.device))
        if flat.is_sparse:
            future = allreduce_hook(ddp.process_group, bucket)
        else:
            future = torch.futures.Future(devices=[flat.device] if flat.is_cuda else None)
            self._started.append((list(self._start(flat, bucket.parameters())), future, flat))
        # In the first pass of a static graph all buckets have the index 0, and so none is the last.
        may_be_last = bucket.index() <= self._index
        may_be_last |= getattr(ddp, "skip_all_reduce_unused_params", False)
        self._index = -1 if bucket.is_last() else bucket.index()
        if bucket.is_last() or may_be_last:
            self._finish(ddp)
        return future

    def _start(self, flat: torch.Tensor, parameters: list[torch.Tensor]) -> Iterator[Pending]:
        """Start a large bucket in chunks; in DDP's first step one bucket has all gradients.

        When the buckets change, residuals are copied. Those of one chunk are then held twice, and
        not those of the whole model. A gradient that is a chunk by itself keeps them in place.
        """
        gradients = {Gradient.of(self.names[id(p)], p): p for p in parameters}
        most = _CHUNK_BYTES_ALONE if self.exchange.is_alone else _CHUNK_BYTES
        chunks = list(fill(gradients, most))
        sizes = [sum(each.size for each in chunk) for chunk in chunks]
        return map(self.exchange.start, torch.split(flat[: sum(sizes)], sizes), chunks)

    def _finish(self, ddp: Any) -> None:
        while self._started:
            chunks, future, flat = self._started.pop(0)
            while chunks:
                chunks.pop(0).wait()
            future.set_result(flat)

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()


def _share_with_data(ddp: DDP, device: torch.device) -> torch.Tensor:
    """Return the share of the ranks that have not joined; a joined one runs no backward pass."""
    count = torch.full((), float(is_in_backward()), device=device)
    dist.all_reduce(count, group=ddp.process_group)
    return count.div_(ddp.process_group.size())


@wraps(noop_hook, assigned=())  # DDP refuses a signature whose annotations are strings
def _average(hook: BucketHook, bucket: Any) -> Any:
    return hook.average(bucket)


__getattr__ = moved(__name__, _Hook=f"{__name__}.BucketHook")
