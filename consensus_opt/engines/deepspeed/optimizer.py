"""The ConsensusOptimizer of a DeepSpeed engine."""

from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.advice import advice
from consensus_opt.engines.deepspeed.engine import DeepSpeedEngine, Masters
from consensus_opt.engines.deepspeed.partitions import clear_padding, mark_masters
from consensus_opt.engines.deepspeed.weight_changes import LoadedWeights
from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.transports import Transport
from consensus_opt.worker.log.sinks import open_sinks


class EngineOptimizer(ConsensusOptimizer):
    """The ConsensusOptimizer of a DeepSpeed engine, over the engine's master weights.

    Its ``step()`` is ``engine.step()``. Its state dict holds the state of consensus alone, because
    the engine saves its optimizer itself. ``initialize`` creates it.

    Attributes:
        backward_losses: The losses of ``engine.backward`` since the last step, for methods that
            weigh workers by their loss; None once the script calls ``report_loss`` itself.
    """

    _inner: Masters

    def __init__(
        self,
        engine: Any,
        method: Method,
        transport: Transport,
        shards: Transport | None = None,
        telemetry: Any = None,
        *,
        _is_scripts_own: bool = True,
        **options: Any,
    ) -> None:
        self._is_scripts_own = _is_scripts_own
        masters: Any = Masters(engine, shards=shards)
        of_masters = DeepSpeedEngine(masters)
        of_masters.check_method(method)
        clear_padding(engine)
        mark_masters(engine)
        super().__init__(
            masters,
            method,
            model=engine.module,
            transport=transport,
            shards=shards,
            telemetry=open_sinks(telemetry, dist.get_rank()),
            engine=of_masters,
            **options,
        )
        self.loaded_weights = LoadedWeights(engine, self)
        self.mean_model.around = self._model_in_masters
        self.backward_losses: list[Tensor] | None = []
        self.register_step_pre_hook(self._before_step)
        masters.written.note_rebuilt()

    def _before_step(self, *_: object) -> None:
        if self.total_steps is None:
            _check_without_total_steps(self.method)
        while self.backward_losses and self._inner.steps_next:
            super().report_loss(self.backward_losses.pop())

    def report_loss(self, loss: float | Tensor) -> None:
        self.backward_losses = None
        super().report_loss(loss)

    def _model_in_masters(self, keep: bool) -> AbstractContextManager[Any]:
        """Return a context in which the masters hold what a script has loaded or written."""
        engine = self._inner.engine
        written = self._inner.written
        offloaded = getattr(engine.optimizer, "offloaded_states", ())
        if any(state.name.endswith("_params") for state in offloaded):
            raise RuntimeError(
                "engine.offload_states() has offloaded the weights that the mean is made of; "
                "call engine.reload_states() first"
            )
        self.loaded_weights.before_mean()
        if self.mean_model.in_place is not None:
            return ExitStack()
        dtypes = {weight.dtype for weight in engine.parameters() if weight.requires_grad}
        writes = written.find(min(dtypes or [torch.float32], key=lambda dtype: dtype.itemsize))
        self.workers.apply_delayed_round()  # applied later, it would be undone with the writes
        return written.in_masters(writes, keep)

    @property
    def step_applied(self) -> bool:
        return self._inner.applied


def _check_without_total_steps(method: Method) -> None:
    """Raise if the method needs the length of training, which is not known.

    This is checked in the first step and no earlier, because a script or Trainer may set the length
    until then.
    """
    try:
        method.control.validate(None)
    except ValueError:
        subject = advice('the "consensus" block', "--method")
        example = advice('"total_steps": 10000, or "during": [0.0, 1.0]', "--total-steps 10000")
        raise ValueError(
            f'{subject} controls the distance "during" a part of training, whose length is not '
            f"known; write for example {example}"
        ) from None
