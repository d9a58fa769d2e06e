"""The ConsensusOptimizer of a DeepSpeed engine."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch.distributed as dist

from consensus_opt.integrations.deepspeed_engine import DeepSpeedEngine, Masters
from consensus_opt.integrations.deepspeed_loads import LoadedWeights
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.optimizer.batch_norm import Buffers
from consensus_opt.rounds.telemetry import JsonLines
from consensus_opt.transports import Transport


class EngineOptimizer(ConsensusOptimizer):
    """The ConsensusOptimizer of a DeepSpeed engine, over the engine's master weights.

    Its ``step()`` is ``engine.step()``. Its state dict holds the state of consensus alone, because
    the engine saves its optimizer itself. ``initialize`` makes it.
    """

    def __init__(
        self,
        engine: Any,
        method: Method,
        transport: Transport,
        shards: Transport | None = None,
        telemetry: Any = None,
        **options: Any,
    ) -> None:
        wants_norm = method.uses_gradients
        if wants_norm and engine.zero_optimization():
            _check_norm(engine)
        if isinstance(telemetry, str | Path):
            telemetry = JsonLines(telemetry) if dist.get_rank() == 0 else None
        masters: Any = Masters(engine, wants_norm)
        masters.clear_padding()
        super().__init__(
            masters,
            method,
            model=engine.module,
            transport=transport,
            shards=shards,
            telemetry=telemetry,
            engine=DeepSpeedEngine(masters),
            **options,
        )
        self.loaded_weights = LoadedWeights(engine, self)

    @contextmanager
    def averaged(self, buffers: Buffers = "average") -> Iterator[None]:
        self._prepare_masters()
        with super().averaged(buffers):
            yield

    def eval(self, buffers: Buffers = "average") -> None:
        self._prepare_masters()
        super().eval(buffers)

    def synchronize(self, buffers: Buffers = "average") -> None:
        self._prepare_masters()
        super().synchronize(buffers)

    def _prepare_masters(self) -> None:
        inner: Any = self.inner
        offloaded = getattr(inner.engine.optimizer, "offloaded_states", ())
        if any(each.name.endswith("_params") for each in offloaded):
            raise RuntimeError(
                "engine.offload_states() has moved away the weights, of which the mean is formed; "
                "call engine.reload_states() first"
            )
        self.loaded_weights.before_mean()

    @property
    def step_applied(self) -> bool:
        """Whether the last step changed parameters: False after an overflow."""
        inner: Any = self.inner
        return bool(inner.applied)


def _check_norm(engine: Any) -> None:
    if not getattr(engine._config.zero_config, "compute_grad_norm", True):  # 0.19.6 lacks it
        raise ValueError(
            "'zero_optimization.compute_grad_norm' is false, and the target of the distance "
            "follows the gradients' norm; write true, or a number as the target, for example "
            '"target": 0.5'
        )
