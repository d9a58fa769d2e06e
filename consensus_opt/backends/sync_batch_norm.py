"""Keeps the SyncBatchNorm layers of a DistributedDataParallel off a slow link.

Each layer blocks on all ranks once in the forward pass, and once in the backward pass. After a few
passes the ranks time such a call. If it costs too much, and each node has enough samples, the
layers take a batch's statistics from their node from then on. Their running statistics are averaged
beside the gradients, so all ranks still have the same ones when ``backward()`` returns.

A layer holds its node's process group only while it runs, so it can be copied and pickled.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, reduce
from itertools import pairwise
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import SyncBatchNorm
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends import process_groups
from consensus_opt.backends.launcher import local_size
from consensus_opt.patching import patched, wrap
from consensus_opt.transports.tensors import is_capturing

MIN_NODE_BATCH = 16
"""The least samples in a node's batch for statistics per node; docs/results.md has the reason."""
MAX_SHARE = 0.1
"""The share of a step that the layers may spend on the link between the nodes."""
PASSES = 4
"""The number of backward passes after which the ranks decide."""
_PROBES = 4


@dataclass
class _Layer:
    """What is known of one SyncBatchNorm layer.

    Attributes:
        calls: The number of its calls in training, which the decision uses.
        samples: The number of samples in those calls.
        group: The process group of this node, once the layer takes its statistics from there.
    """

    calls: int = 0
    samples: int = 0
    group: dist.ProcessGroup | None = None


class _Report(NamedTuple):
    """What a rank has seen; once gathered, each field has a value for each rank."""

    node_size: Any  # 0 if it is unknown
    step_seconds: Any
    calls_per_step: Any
    batch: Any


class _Mean(NamedTuple):
    """An all-reduce of running statistics in flight."""

    work: Any
    flat: Tensor
    buffers: list[Tensor]


_LAYERS: WeakKeyDictionary[SyncBatchNorm, _Layer] = WeakKeyDictionary()
_OF_DDP: WeakKeyDictionary[DDP, SyncedLayers] = WeakKeyDictionary()


def synced_layers(ddp: DDP) -> SyncedLayers:
    """Return the ``SyncedLayers`` of a DDP, which keep their decision across changes of method."""
    if ddp not in _OF_DDP:
        _OF_DDP[ddp] = SyncedLayers(ddp)
    return _OF_DDP[ddp]


class SyncedLayers:
    """The SyncBatchNorm layers of one DDP, except those with a process group of the script's."""

    def __init__(self, ddp: DDP) -> None:
        found = (layer for layer in ddp.module.modules() if isinstance(layer, SyncBatchNorm))
        self._layers = {layer: _Layer() for layer in found if layer.process_group is None}
        self._ends: list[float] = []  # the host's time at the end of each pass until the decision
        self._is_inside_node = False
        self._mean: _Mean | None = None
        _LAYERS.update(self._layers)
        if self._layers:
            _patch()

    def start_mean(self, ddp: DDP) -> None:
        """Start to average the running statistics, unless this pass has done that; collective."""
        if not self._is_inside_node or self._mean is not None:
            return
        training = (layer for layer in self._layers if layer.training)
        pairs = ((layer.running_mean, layer.running_var) for layer in training)
        buffers = [buffer.data for pair in pairs for buffer in pair if buffer is not None]
        if buffers:
            dtype = reduce(torch.promote_types, {each.dtype for each in buffers}, torch.float32)
            flat = torch.cat(buffers).to(dtype)
            work = dist.all_reduce(flat, group=ddp.process_group, async_op=True)
            self._mean = _Mean(work, flat, buffers)

    def end_pass(self, ddp: DDP, worker_size: int) -> str:
        """End a backward pass; collective. Return a line for the log if it ends with a decision."""
        if self._mean is not None:
            work, flat, buffers = self._mean
            self._mean = None
            work.wait()
            flat.div_(ddp.process_group.size())
            means = torch.split(flat, [len(each) for each in buffers])
            torch._foreach_copy_(buffers, list(means))
        if not self._layers or len(self._ends) == PASSES or is_capturing(ddp.device):
            return ""
        if not self._ends:  # a hook is set up too late to see the first forward pass
            for layer in self._layers.values():
                layer.calls = layer.samples = 0
        self._ends.append(time.perf_counter())
        if len(self._ends) < PASSES or ddp.process_group.size() < dist.get_world_size():
            return ""
        return self._decide(ddp, worker_size)

    def _report(self, worker_size: int) -> _Report:
        used = [layer for layer in self._layers.values() if layer.calls]
        return _Report(
            node_size=worker_size if worker_size > 1 else local_size() or 0,
            step_seconds=min(later - earlier for earlier, later in pairwise(self._ends)),
            calls_per_step=2 * sum(layer.calls for layer in used) / (PASSES - 1),
            batch=min((layer.samples / layer.calls for layer in used), default=0),
        )

    def _decide(self, ddp: DDP, worker_size: int) -> str:
        """Decide whether the layers take their statistics from their node alone; collective.

        They do if that saves enough time, and if each node has enough samples. Return a line for
        the log, or an empty string if the layers cost too little to matter or the nodes are not
        uniform.
        """
        job, device = ddp.process_group, ddp.device
        reports = _Report(*_gather(list(self._report(worker_size)), job, device).unbind(1))
        sizes = set(reports.node_size.tolist())
        size = int(sizes.pop())
        if sizes or not 0 < size < job.size() or job.size() % size:
            return ""
        share_per_second = float((reports.calls_per_step / reports.step_seconds).min())
        channels = sum(layer.num_features for layer in self._layers) // len(self._layers)
        across = _seconds_per_call(job, job, channels, device)
        if across * share_per_second <= MAX_SHARE:
            return ""
        node = _node_group(dist.group.WORLD, size)
        share = (across - _seconds_per_call(node, job, channels, device)) * share_per_second
        if share <= MAX_SHARE:
            return ""
        batch = int(reports.batch.view(-1, size).sum(1).min())
        cost = f"SyncBatchNorm waited for other nodes for about {min(share, 0.99):.0%} of a step"
        if batch < MIN_NODE_BATCH:
            return (
                f"{cost}. It goes on doing so, because a node has {batch} samples in a batch, and "
                f"statistics of fewer than {MIN_NODE_BATCH} may raise the loss."
            )
        self._is_inside_node = True
        for layer in self._layers.values():
            layer.group = node
        return f"{cost}, so it now takes a batch's statistics from the {batch} samples of its node."


@cache
def _patch() -> None:
    in_training = torch.compiler.disable(_forward_in_training)  # type: ignore[no-untyped-call]

    def forward(original: Callable[..., Tensor], layer: SyncBatchNorm, input: Tensor) -> Any:
        return in_training(original, layer, input) if layer.training else original(layer, input)

    wrap(SyncBatchNorm, "forward", forward)


def _forward_in_training(
    original: Callable[..., Tensor], layer: SyncBatchNorm, x: Tensor
) -> Tensor:
    known = _LAYERS.get(layer)
    if known is None or layer.process_group is not None or not _precedes_backward():
        return original(layer, x)
    if known.group is None:
        known.calls += 1
        known.samples += len(x)
        return original(layer, x)
    with patched(layer, process_group=known.group):
        return original(layer, x)


def _precedes_backward() -> bool:
    """Tell whether a backward pass may follow, which would average the running statistics.

    A reentrant checkpoint runs inside an autograd function. Unlike ``no_grad()``, that also turns
    off the forward mode.
    """
    if torch.is_inference_mode_enabled():
        return False
    return torch.is_grad_enabled() or not torch._C._is_fwd_grad_enabled()


@cache
def _node_group(default_group: object, size: int) -> Any:
    """Return the group of this rank's node; collective over that node the first time."""
    first = dist.get_rank() // size * size
    return process_groups.make(range(first, first + size))[0]


def _gather(values: list[float], group: dist.ProcessGroup, device: torch.device) -> Tensor:
    """Return the values of all ranks on the CPU, one row for each; collective."""
    own = torch.tensor(values, dtype=torch.float32, device=device)
    rows = [torch.empty_like(own) for _ in range(group.size())]
    dist.all_gather(rows, own, group=group)
    return torch.stack(rows).cpu()


def _seconds_per_call(
    group: dist.ProcessGroup, job: dist.ProcessGroup, channels: int, device: torch.device
) -> float:
    """Time a layer's all-gather over a group, and return the slowest rank's result; collective."""
    values = [0.0] * (2 * channels + 1)
    _gather(values, group, device)  # this connects the ranks, and waits for the last one
    fastest = math.inf
    for _ in range(_PROBES):
        began = time.perf_counter()
        _gather(values, group, device)
        fastest = min(fastest, time.perf_counter() - began)
    return float(_gather([fastest], job, device).max())
