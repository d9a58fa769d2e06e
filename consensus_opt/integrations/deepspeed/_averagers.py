"""Chooses how an engine's gradients reach the exchange, and hands them over without ZeRO."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch

from consensus_opt.backends.gradients.autograd import after_node
from consensus_opt.integrations.deepspeed._config import check_exchange
from consensus_opt.integrations.deepspeed._gradients import ShardAverager, is_last_pass
from consensus_opt.patching import require
from consensus_opt.quantized._buckets import HookedAverager
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.transports import Transport


def prepare(engine: Any, exchange: Exchange, transport: Transport) -> ShardAverager | None:
    """Let the exchange average the gradients of an engine.

    Returns:
        Under ZeRO, the averager. The caller has to keep it alive, and to call ``before_update``.
        Without ZeRO, None: the engine itself calls the exchange in place of its all-reduce.

    Raises:
        ValueError: If the engine has gradients that cannot be quantized.
    """
    check_exchange(engine.config, engine.module)
    require("deepspeed", engine, "enable_backward_allreduce inside_no_sync_ctxt")
    stage = engine.zero_optimization_stage()
    if stage:
        own = "reduce_and_partition_stream" if stage == 3 else "params_in_partition first_offset"
        require("deepspeed", engine.optimizer, f"averaged_gradients dp_process_group {own}")
        return ShardAverager(engine, exchange, transport)
    require("deepspeed", engine, "buffered_allreduce_fallback")
    engine.buffered_allreduce_fallback = _ModelAverager(engine, exchange, transport).all_reduce
    return None


class _ModelAverager(HookedAverager):
    """Replaces the all-reduce of an engine without ZeRO, both inside and between the workers."""

    def __init__(self, engine: Any, exchange: Exchange, transport: Transport) -> None:
        super().__init__(engine.module.parameters(), exchange, transport)
        self._engine = engine

    def _arrive(self, parameter: Any) -> None:
        if is_last_pass(self._engine):
            # Wait for the script's own hooks, which may still change the gradient.
            after_node(partial(super()._arrive, parameter))

    def _end_pass(self) -> None:
        """Do nothing: the engine calls ``all_reduce``, even if the pass reached no parameter."""

    def all_reduce(self, *_: Any, **__: Any) -> None:
        """Complete the exchange. As in DeepSpeed's all-reduce, a missing gradient becomes zero."""
        for parameter in self._parameters.values():
            if parameter.requires_grad and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        if not self._arrived:
            self._make_plan()
        self._finish()
        if not self._engine.gradient_average:  # "gradient_allreduce_op" is "sum"
            for each in self._gradients(self._parameters).values():
                each.detach().mul_(self._exchange.ranks)
