"""The gradient route of a DeepSpeed engine, which itself averages gradients inside a worker.

The route decides whether gradients are also averaged across workers. If so, ZeRO's shard goes
through the exchange after its reduction (``gradients.py``). Without ZeRO the exchange takes the
place of the engine's all-reduce. Unlike other routes, this one communicates when it is set, which
is safe because DeepSpeed loads on all ranks together.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from consensus_opt.backends.gradients.autograd import after_node
from consensus_opt.backends.route import Route
from consensus_opt.engines.deepspeed.config import (
    check_exchange,
    offloads_optimizer,
)
from consensus_opt.engines.deepspeed.gradients import ZeROAverager, check_names, is_last_pass
from consensus_opt.engines.deepspeed.offloaded_gradients import OffloadedAverager
from consensus_opt.engines.deepspeed.partitions import stored_values
from consensus_opt.gradient_sync.buckets import HookedAverager
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.patching import patched, require
from consensus_opt.transports import HierarchicalTransport, Transport


class DeepSpeedRoute(Route):
    """Adds an averager of gradients to an engine, and removes it again.

    ``shards`` is the transport between the ranks of this worker, if the model is sharded over
    several.
    """

    def __init__(self, engine: Any, transport: Transport, shards: Transport | None) -> None:
        super().__init__(transport)
        self._engine = engine
        self._averager: HookedAverager | None = None
        self._shards = shards

    def within_worker(self) -> None:
        if self._averager is not None:
            self._averager.remove()
            self._averager = None

    def across_workers(self, exchange: Exchange) -> None:
        self._check_gradients()
        self.within_worker()
        engine = self._engine
        exchange.checker.stored_values = partial(stored_values, engine)
        all_ranks = self.transport
        if self._shards is not None:  # all ranks of the job have to agree on the buckets
            all_ranks = HierarchicalTransport(self._shards, self.transport)
        kind = ZeROAverager if engine.zero_optimization_stage() else _ModelAverager
        if kind is ZeROAverager and offloads_optimizer(engine.config):
            kind = OffloadedAverager
        self._averager = kind(engine, exchange, all_ranks)

    def check_across_workers(self) -> None:
        self._check_gradients()

    def _check_gradients(self) -> None:
        """Raise if the engine's gradients cannot be quantized, or it lacks an attribute we need."""
        engine = self._engine
        check_exchange(engine.config, engine.module)
        require("deepspeed", engine, "enable_backward_allreduce inside_no_sync_ctxt")
        if stage := engine.zero_optimization_stage():
            check_names(engine.optimizer, stage)
        else:
            require("deepspeed", engine, "buffered_allreduce_fallback")

    def before_optimizer_step(self) -> None:
        """Finish averaging ZeRO's shard of the gradients; this runs inside ``engine.step()``."""
        if isinstance(self._averager, ZeROAverager):
            self._averager.before_update()

    def gradients(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        """Return the gradients wherever the stage keeps them; ``parameters`` are the masters."""
        zero = self._engine.optimizer
        found = super().gradients([*self._engine.module.parameters(), *parameters])
        if hasattr(zero, "grad_partitions_flat_buffer"):  # of stage 3
            return [*found, zero.grad_partitions_flat_buffer]
        shards = filter(None, getattr(zero, "averaged_gradients", {}).values())
        found += [gradient for shard in shards for gradient in shard if gradient is not None]
        return [*found, *getattr(zero, "fp32_groups_gradients_flat", ())]

    def end_first_step(self) -> bool:
        return self._averager is None or self._averager.has_run


class _ModelAverager(HookedAverager):
    """Replaces the all-reduce of an engine without ZeRO, both inside and between the workers."""

    def __init__(self, engine: Any, exchange: Exchange, transport: Transport) -> None:
        super().__init__(engine.module.parameters(), exchange, transport)
        self._engine = engine
        self._undo.enter_context(patched(engine, buffered_allreduce_fallback=self.all_reduce))

    def _arrive(self, parameter: Tensor) -> None:
        if is_last_pass(self._engine):
            # Wait for the script's own hooks, which may still change the gradient.
            after_node(partial(super()._arrive, parameter))

    def _end_pass(self) -> None:
        """Do nothing: the engine calls ``all_reduce``, even if the pass reached no parameter."""

    def all_reduce(self, *_: object, **__: object) -> None:
        """Complete the exchange. As in DeepSpeed's all-reduce, a missing gradient becomes zero."""
        for parameter in self._parameters.values():
            if parameter.requires_grad and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        if not self._arrived:
            self._make_plan()
        self._finish()
        if not self._engine.gradient_average:  # "gradient_allreduce_op" is "sum"
            for gradient in self._gradients(self._parameters).values():
                gradient.detach().mul_(self._exchange.ranks)
