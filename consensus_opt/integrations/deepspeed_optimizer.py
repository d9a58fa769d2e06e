"""The ConsensusOptimizer of a DeepSpeed engine."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch.distributed as dist

from consensus_opt.integrations.deepspeed_engine import DeepSpeedEngine, Masters
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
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
