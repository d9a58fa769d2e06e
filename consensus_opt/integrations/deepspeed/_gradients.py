"""``quantized_gradients()`` under DeepSpeed, before it looks for an overflow and clips.

Without ZeRO, the last backward pass of a step hides the exchange. ZeRO completes a rank's shard of
the gradients only when that pass has ended, so there the exchange comes at the start of the update.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from consensus_opt.backends.gradients.autograd import after_node
from consensus_opt.patching import require
from consensus_opt.quantized._buckets import HookedAverager, Named, Shapes, divide, start_bucket
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.transports import Transport

_IN_FLIGHT = 4
"""Each bucket in flight costs memory. This many can overlap encoding, sending and decoding."""


class _ModelAverager(HookedAverager):
    """Takes the place of the engine's all-reduce without ZeRO, also inside a worker."""

    def __init__(self, engine: Any, exchange: Exchange, transport: Transport) -> None:
        super().__init__(engine.module.parameters(), exchange, transport)
        self._engine = engine

    def _arrive(self, parameter: Any) -> None:
        engine = self._engine
        reduces = engine.enable_backward_allreduce and not engine.inside_no_sync_ctxt
        if reduces and engine.is_gradient_accumulation_boundary():
            after_node(partial(super()._arrive, parameter))  # the script's hooks may change it yet

    def _end_pass(self) -> None:
        """Leave it to the engine, which also averages after a pass that reaches no parameter."""

    def all_reduce(self, *_: Any, **__: Any) -> None:
        """Complete the exchange. As in DeepSpeed's own, a missing gradient becomes zero."""
        for parameter in self._parameters.values():
            if parameter.requires_grad and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        if not self._arrived:
            self._make_plan()
        self._finish()
        if not self._engine.gradient_average:
            _sum(self._gradients(self._parameters), self._exchange)


def prepare(engine: Any, exchange: Exchange, transport: Transport) -> None:
    """Raise ``ValueError`` for what cannot work; without ZeRO, take over all of the averaging."""
    _refuse(engine)
    if engine.zero_optimization():
        require("deepspeed", engine.optimizer, "averaged_gradients dp_process_group")
        if engine.zero_optimization_stage() == 3:
            require("deepspeed", engine.optimizer, "reduce_and_partition_stream")
    else:
        require("deepspeed", engine, "enable_backward_allreduce inside_no_sync_ctxt")
        require("deepspeed", engine, "buffered_allreduce_fallback")
        engine.buffered_allreduce_fallback = _ModelAverager(engine, exchange, transport).all_reduce


def average_shard(engine: Any, exchange: Exchange) -> None:
    """Replace ZeRO's shard of the gradients by its mean over all workers, or by their sum."""
    gradients, shapes = _of_shard(engine)
    started: deque[Callable[[], None]] = deque()
    for names in divide(gradients):
        if len(started) == _IN_FLIGHT:
            started.popleft()()
        held = {name: gradients[name] for name in names}
        started.append(partial(start_bucket(exchange, held, shapes).finish, list(held.values())))
    for finish in started:
        finish()
    if not getattr(engine.optimizer, "gradient_average", True):  # stage 3 always averages
        _sum(gradients, exchange)
    if (stream := getattr(engine.optimizer, "reduce_and_partition_stream", None)) is not None:
        current = torch.get_device_module(stream.device).current_stream(stream.device)
        stream.wait_stream(current)  # stage 3 looks for an overflow on that stream


def _sum(means: Named, exchange: Exchange) -> None:
    """Turn means into sums, as ``"gradient_allreduce_op": "sum"`` asks."""
    for each in means.values():
        each.detach().mul_(exchange.ranks)


def _of_shard(engine: Any) -> tuple[Named, Shapes]:
    """Return this rank's slices, and the shapes of their parameters."""
    optimizer, found, shapes = engine.optimizer, dict[str, torch.Tensor](), {}
    rank = dist.get_rank(optimizer.dp_process_group)
    is_stage_3 = engine.zero_optimization_stage() == 3
    for i, group in sorted(optimizer.averaged_gradients.items()):
        parts = {f"{i} {j}": part for j, part in enumerate(group or ())}
        names = (name for name, part in parts.items() if not hasattr(part, "_zero_padding"))
        held = optimizer.fp16_groups[i] if is_stage_3 else optimizer.params_in_partition[i]
        for name, parameter in zip(names, held, strict=False):
            shapes[name] = getattr(parameter, "ds_shape", parameter.shape)
            if is_stage_3:  # it never clears its padding, where a NaN would stay
                parts[name] = parts[name][: max(0, parameter.ds_numel - rank * len(parts[name]))]
        found |= parts
    return found, shapes


def _refuse(engine: Any) -> None:
    model = engine.module
    tables = (each for each in model.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag))
    has_muon = any(getattr(parameter, "use_muon", False) for parameter in model.parameters())
    if any(table.sparse for table in tables):
        given, instead = "sparse gradients", "make the embeddings with sparse=False"
    elif has_muon and engine.zero_optimization():
        given = "Muon under ZeRO, which orthogonalizes the gradients before the step"
        instead = 'write "stage": 0'
    elif type(engine.optimizer).__name__ == "BF16_Optimizer":
        given = "'grad_accum_dtype' fp32 in bf16 at stage 1, where gradients are not sharded"
        instead = 'write "stage": 2'
    else:
        return
    raise ValueError(
        f'"method": "quantized_gradients" cannot be combined with {given}; {instead}, or write '
        '"method": "controlled_streaming"'
    )
