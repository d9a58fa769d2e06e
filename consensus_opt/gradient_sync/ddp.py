"""Hands the buckets of DistributedDataParallel to an exchange, from its communication hook."""

from typing import Any
from weakref import ref

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import GradBucket
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends.ddp_buffers import broadcast_when_needed
from consensus_opt.backends.gradients.autograd import is_in_backward
from consensus_opt.backends.gradients.buckets import fill
from consensus_opt.backends.sync_batch_norm import synced_layers
from consensus_opt.gradient_sync.comparison import Comparison
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.storage import InMemoryOrder
from consensus_opt.transports import Pending

_CHUNK_BYTES = 32 << 20
"""A larger bucket is sent in chunks. DDP's usual buckets of 25 MB stay whole."""
_CHUNK_BYTES_ALONE = 8 << 20
"""The limit for the only rank of a node, which holds the residuals of a whole chunk."""


class BucketHook:
    """The body of the communication hook of one DDP: it averages buckets through an exchange.

    Several DDPs may share an exchange. ``number`` tells them apart, and must be the same on all
    ranks, because it is part of the names of the gradients.
    """

    def __init__(self, ddp: DDP, exchange: Exchange, number: int = 0) -> None:
        broadcast_when_needed(ddp)
        exchange.is_under_ddp = True
        exchange.storage = InMemoryOrder()
        exchange.checker.names |= {id(p): name for name, p in ddp.module.named_parameters()}
        self.ddp: Any = ref(ddp)
        self.exchange = exchange
        self.names = {id(p): f"{number} {i}" for i, p in enumerate(ddp._module_parameters)}
        self._comparison = Comparison(exchange, number)
        self._synced_layers = synced_layers(ddp)
        self._averaged: set[int] = set()  # the ids of the parameters that have been in a bucket
        self._chunks: dict[tuple[int, ...], list[list[Gradient]]] = {}  # by a bucket's parameters
        # The chunks of each bucket in flight, and the future through which DDP gets its buffer.
        self._started: list[
            tuple[list[Pending], torch.futures.Future[torch.Tensor], torch.Tensor]
        ] = []
        self._index = -1  # of this pass's latest bucket

    def average(self, bucket: GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Start to average a bucket, and return the future through which DDP gets the mean.

        The call for the last bucket of a pass waits for all buckets and completes their futures, so
        that an error is raised from ``backward()``.
        """
        flat = bucket.buffer()
        parameters = bucket.parameters()
        self._averaged.update(map(id, parameters))
        ddp = self.ddp()
        self._synced_layers.start_mean(ddp)
        if ddp._join_config.enable and not ddp._divide_by_initial_world_size:
            flat.div_(_share_with_data(ddp, flat.device))
        if flat.is_sparse:
            future = allreduce_hook(ddp.process_group, bucket)
        else:
            future = torch.futures.Future(devices=[flat.device] if flat.is_cuda else None)
            chunks = self._start(flat, parameters)
            self._started.append((chunks, future, flat))
        # In the first pass of a static graph all buckets have the index 0, and so none is the last.
        may_be_last = bucket.is_last() or bucket.index() <= self._index
        self._index = -1 if bucket.is_last() else bucket.index()
        if may_be_last:
            self._end_pass(ddp)
        elif getattr(ddp, "skip_all_reduce_unused_params", False):
            self._finish()
        return future

    def _end_pass(self, ddp: DDP) -> None:
        """Finish all buckets, and the check that the workers are identical; collective."""
        averaged = [p for p in ddp._module_parameters if id(p) in self._averaged]
        has_data = is_in_backward() or not ddp._join_config.enable
        compared = self._comparison.start(averaged, has_data)
        self._finish()
        compared.wait()  # this also calls Exchange.end_pass, which prepares the next pass
        if decision := self._synced_layers.end_pass(ddp, self.exchange.place.ranks):
            self.exchange.say(decision)

    def _start(self, flat: torch.Tensor, parameters: list[torch.Tensor]) -> list[Pending]:
        """Start a bucket in the exchange, in chunks if it is large; return a handle for each chunk.

        In DDP's first step, one bucket has all gradients. When DDP then rebuilds its buckets, the
        residuals are copied. With chunks, only the residuals of one chunk are held twice meanwhile,
        instead of those of the whole model. A gradient that is a chunk by itself needs no copy.

        On a GPU each chunk costs the host some kernel launches. So DDP's usual buckets stay whole
        there, although their last gradient may take them over the limit.
        """
        key = tuple(map(id, parameters))
        if key not in self._chunks:
            gradients = {Gradient.of(self.names[id(p)], p): p for p in parameters}
            most = _CHUNK_BYTES_ALONE if self.exchange.place.ranks == 1 else _CHUNK_BYTES
            if flat.is_cuda and flat.nbytes - max(p.nbytes for p in parameters) <= _CHUNK_BYTES:
                most = max(most, flat.nbytes)
            self._chunks[key] = list(fill(gradients, most))
        chunks = self._chunks[key]
        sizes = [sum(gradient.size for gradient in chunk) for chunk in chunks]
        values = torch.split(flat[: sum(sizes)], sizes)
        named = {self.names[id(p)]: p for p in parameters}
        chunk_parameters = ([named[gradient.name] for gradient in chunk] for chunk in chunks)
        return list(map(self.exchange.start, values, chunks, chunk_parameters, strict=True))

    def _finish(self) -> None:
        """Wait for all buckets in their order, and free each chunk's messages once it is done."""
        while self._started:
            chunks, future, flat = self._started.pop(0)
            while chunks:
                chunks.pop(0).wait()
            future.set_result(flat)


def _share_with_data(ddp: DDP, device: torch.device) -> torch.Tensor:
    """Return the fraction of the ranks that still have data under ``ddp.join()``; collective.

    A rank without data calls the hook too, but not from a backward pass.
    """
    count = torch.full((), float(is_in_backward()), device=device)
    dist.all_reduce(count, group=ddp.process_group)
    return count.div_(ddp.process_group.size())
