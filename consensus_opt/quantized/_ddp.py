"""Hands the gradients of a backward pass to the quantized exchange.

There are two seams: DistributedDataParallel's communication hook, and under Horovod and MPI the
``GradientAverager``, whose ranks then negotiate over the whole job.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import wraps
from typing import Any, cast
from weakref import WeakKeyDictionary, ref

import torch
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.gradients.averager import averager_of
from consensus_opt.backends.gradients.coordinator import Coordinator
from consensus_opt.backends.replicas import ReplicaTransport
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._layout import Gradient, in_buckets
from consensus_opt.transports import Pending, Transport

_CHUNK_BYTES, _CHUNK_BYTES_ALONE = 32 << 20, 8 << 20
"""DDP's usual buckets stay whole, unless a rank is alone in its node, and has all residuals."""
_HOOKS: WeakKeyDictionary[DDP, _Hook] = WeakKeyDictionary()
_NEGOTIATIONS: WeakKeyDictionary[Transport, tuple[Transport, Coordinator, Iterator[str]]]
_NEGOTIATIONS = WeakKeyDictionary()


def hook_optimizer(optimizer: Any, transport: Transport, exchange: Exchange) -> None:
    """Average an optimizer's gradients without DDP; collective, once for each transport."""
    if transport not in _NEGOTIATIONS:
        if isinstance(transport, ReplicaTransport) and transport.world is not None:
            requests = transport.world.split([range(transport.world.size)])
            requests.bucket_bytes = transport.gradients.bucket_bytes  # a rank sends only a shard
        elif isinstance(transport, BackendTransport):
            requests = cast(BackendTransport, transport.duplicate())
        else:
            raise TypeError(
                f"transport is {transport!r}, and quantized_gradients() has to reach all ranks of "
                'the job; leave transport= out, and write replica_size="node"'
            )
        _NEGOTIATIONS[transport] = requests, *Coordinator.connect(requests, is_quantized=True)
    averager_of(optimizer).use(*_NEGOTIATIONS[transport], exchange)


def hook_ddp(exchange: Exchange, ddp: DDP, number: int) -> None:
    """Let an exchange average all gradients of its optimizer's ``number``-th DDP.

    If several optimizers share a DDP, the newest one averages for all of them.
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
        hook = _Hook(ddp)
        try:
            ddp.register_comm_hook(hook, _average)
        except RuntimeError as error:
            raise RuntimeError(
                "DistributedDataParallel has a communication hook already, and takes only one; "
                "leave register_comm_hook() out, because quantized_gradients() compresses the "
                "gradients. To change the method of a running script, make a new DDP"
            ) from error
        _HOOKS[ddp] = hook
    exchange.is_under_ddp = True
    _HOOKS[ddp].exchange = exchange
    _HOOKS[ddp].names = {id(p): f"{number} {i}" for i, p in enumerate(ddp._module_parameters)}


class _Hook:
    """The state of the communication hook. A copy of a DDP has no hook, and so needs none."""

    exchange: Exchange
    names: dict[int, str]

    def __init__(self, ddp: DDP) -> None:
        self._ddp: Any = ref(ddp)
        self._started: list[tuple[list[Pending], Any, torch.Tensor]] = []

    def average(self, bucket: Any) -> Any:
        """Start a bucket. The last one waits for all, so that errors reach ``backward()``."""
        flat, ddp = bucket.buffer(), self._ddp()
        if flat.is_sparse:
            future = allreduce_hook(ddp.process_group, bucket)
        else:
            gradients = [Gradient.of(self.names[id(p)], p) for p in bucket.parameters()]
            future = torch.futures.Future(devices=[flat.device] if flat.is_cuda else None)
            most = _CHUNK_BYTES_ALONE if self.exchange.is_alone else _CHUNK_BYTES
            chunks = [self.exchange.start(*each) for each in _chunks(flat, gradients, most)]
            self._started.append((chunks, future, flat))
        may_be_last = getattr(ddp, "skip_all_reduce_unused_params", False)
        while self._started and (bucket.is_last() or may_be_last):
            chunks, waiting, result = self._started.pop(0)
            while chunks:
                chunks.pop(0).wait()
            waiting.set_result(result)
        return future

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()


def _chunks(
    flat: torch.Tensor, gradients: list[Gradient], most_bytes: int
) -> Iterator[tuple[torch.Tensor, list[Gradient]]]:
    """Divide a large bucket between its gradients; in DDP's first step one bucket has them all.

    When the buckets change, residuals are copied. Those of one chunk are then held twice, and not
    those of the whole model. A gradient that is a chunk by itself keeps its residuals in place.
    """
    chunks = list(in_buckets(gradients, most_bytes // flat.itemsize))
    sizes = [sum(each.size for each in chunk) for chunk in chunks]
    return zip(torch.split(flat[: sum(sizes)], sizes), chunks, strict=True)


@wraps(noop_hook, assigned=())  # DDP refuses a signature whose annotations are strings
def _average(hook: _Hook, bucket: Any) -> Any:
    return hook.average(bucket)
