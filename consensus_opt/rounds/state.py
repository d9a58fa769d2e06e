"""The checkpointed state of rounds.

It is immutable. ``Rounds`` and its ``RoundChecks`` replace it; other code returns ``Changes``.
Only model-sized tensors (``buffers``, ``compressors``, ``outer``) change in place.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.parameters import AnyCompressor, ModelCompressor
from consensus_opt.methods.drift import Drift
from consensus_opt.methods.steering_state import SteeringState
from consensus_opt.rounds.buffers import BufferStore
from consensus_opt.rounds.streaming.writes import Writes
from consensus_opt.worker.state import State

type Changes = dict[str, Any]
"""New values for fields of the state."""
NO_STEPS = torch.zeros(2, dtype=torch.float64, device="cpu")
"""An empty accumulator: (sum, number of steps)."""


class Period(NamedTuple):
    """The stretch of steps since the last round.

    It has the step of that round, the learning rate that the ranks agreed on there, and this rank's
    own learning rate at that time.
    """

    last_round: int = 0
    agreed_lr: float = 0.0
    own_lr: float = 0.0

    def at(self, lr: float) -> Period:
        """Return the period for this rank's present learning rate ``lr``.

        If the rate has risen, as in a warm-up, the agreed rate rises by the same factor.
        """
        if lr <= self.own_lr:
            return self
        ratio = self.agreed_lr / self.own_lr if self.own_lr else 1
        return Period(self.last_round, lr * ratio, lr)


@dataclass(frozen=True, eq=False, kw_only=True)
class RoundState(State):
    """The state of one worker with local steps.

    Attributes:
        buffers: Copies of the parameters by name: an outer "start", a "centre", a "snapshot".
        exchanges: Exchanges so far: the phase of a time-varying topology. A streamed method counts
            the parts that it has sent.
        period: What the timing needs to schedule the next round.
        has_averaged: Whether these workers have made a round together since the last reset.
        control: The state of a periodic method's control.
        steering: The state of a streamed method's control.
        normalizes: Whether the optimizer was measured to be adaptive; None if unknown.
        writes: Checksums by which a streamed method notices that the script has written parameters.
        gradients: The sum of ``||g||^2`` since a round used it, and the number of steps.
        loss: The sum of the reported losses since a round used it, and the number of steps.
        update: The sketch of this worker's last update, until a streamed round has sent it.
        sketch: The sketch of this worker's gradients, until a streamed round has sent it.
        drift: How far local steps move a worker.
        outer: The outer optimizer's "kind", parameter "group", and "values" by parameter.
        compressors: The compressors that keep error feedback: one for each bucket, or one for the
            whole model.
        compressed: The ``id`` of the parameters in those buckets; None after a load.
        launched: The state from which the round in flight began; a resumed run repeats it.
        has_arrived: In a saved ``launched``, whether ``compressors`` hold the round's result.
    """

    buffers: BufferStore = field(default_factory=BufferStore)
    exchanges: int = 0
    period: Period = field(default_factory=Period)
    has_averaged: bool = False
    control: Mapping[str, float] = field(default_factory=dict)
    steering: SteeringState = field(default_factory=SteeringState)
    normalizes: bool | None = None
    writes: Writes = field(default_factory=Writes)
    gradients: Tensor = NO_STEPS
    loss: Tensor = NO_STEPS
    update: Tensor | None = None
    sketch: Tensor | None = None
    drift: Drift = field(default_factory=Drift)
    outer: dict[str, Any] | None = None
    compressors: Sequence[AnyCompressor] = ()
    compressed: Sequence[int] | None = None
    launched: RoundState | None = None
    has_arrived: bool = False

    @property
    def model_compressor(self) -> ModelCompressor | None:
        """The compressor, if one serves the whole model."""
        first = next(iter(self.compressors), None)
        return first if isinstance(first, ModelCompressor) else None

    @property
    def turn(self) -> list[float]:
        """The numbers that determine which messages a rank sends next."""
        return [self.clock, self.exchanges, self.launched is not None]

    def reset(self) -> RoundState:
        """Return the state without what is invalid after the workers change.

        The peak learning rate and the size of the drift stay: DPPF's strengths follow from them.
        """
        return replace(
            self,
            control={},
            steering=SteeringState(),
            writes=Writes(),
            compressors=(),
            has_averaged=False,
            drift=self.drift._replace(rows=None),
        )
