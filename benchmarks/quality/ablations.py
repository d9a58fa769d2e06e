"""Changes to the default rule of `controlled_streaming()`, one at a time, and where each is run.

Each tuned constant of `consensus_opt/methods/tuning.py` has one.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor

from benchmarks.quality.released_rule import released_rule
from consensus_opt.compression.parameters import one_bit, operations
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.methods import default_rule, motion, tuning
from consensus_opt.methods.default_rule import DefaultRule
from consensus_opt.methods.steering_state import Gains, Reading, SteeringState
from consensus_opt.rounds.extensions import translation

SEEDS = (0, 1, 2)
"""The defaults are chosen on these seeds, and judged on others."""
Change = Callable[[], AbstractContextManager[Any]]
_PAIR, _MUON, _NARROW = ("adamw-short", 2), ("muon", 8), ("narrow-resnet18", 8)
_RMSPROP = "rmsprop-momentum", 8
_EIGHT = "adamw-short", 8
_PREDICTED = 0.7
"""The next update is predicted as this multiple of the last one."""
_FIRST_PHASE = 0.85
"""The first phase lasts while the learning rate is above this fraction of its peak so far."""


class Ablation(NamedTuple):
    """A change that holds inside a context, for some tasks and their numbers of workers."""

    change: Change
    cells: list[tuple[str, int]]
    method: str = "controlled_streaming()"


def _constant(name: str, value: float, *cells: tuple[str, int], **more: str) -> dict[str, Ablation]:
    return {f"`{name} = {value}`": Ablation(_replaced(tuning, name, value), list(cells), **more)}


def _replaced(owner: object, name: str, value: object) -> Change:
    return partial(patch.object, owner, name, value)


def _in_phases(first: float, later: float) -> Change:
    """Return a change of the target by one factor in the first phase, and by another later."""
    usual = DefaultRule.target

    def target(rule: DefaultRule, reading: Reading, state: SteeringState, decay: float) -> float:
        return usual(rule, reading, state, decay) * (first if decay > _FIRST_PHASE else later)

    return _replaced(DefaultRule, "target", target)


def _apply_exact_mean(
    self: Any, reference: Tensor, message: Tensor, _received: Tensor, factors: Any, _gate: None
) -> None:
    """Apply the mean of the stacked workers' messages, in place of its second quantization."""
    for chunk in self._chunks:
        own = operations.decode(message[..., chunk.sent, :], chunk.bits)
        mean = own.mean(0).expand_as(own)
        reference[..., chunk.at, :].add_(mean * factors.advance)
        self.blocks.add(chunk, mean - own, factors.strength)


_never_blocking = _replaced(DefaultRule, "max_level", lambda *_: 1.0)


@contextmanager
def _predicting() -> Iterator[None]:
    """Never block, but send the parameters that a worker expects after its next update.

    That needs a copy of the parameters from before the last update.
    """
    before: list[Tensor] = []

    class Predicting(operations.Operations):
        def _values(self) -> Tensor:
            return torch.cat([self.blocks.read(each) for each in self.blocks.chunks(Part())], -2)

        def pack(self, reference: Tensor, gain: float, message: Tensor) -> None:
            if before:
                reference = reference - _PREDICTED * (self._values() - before.pop())
            super().pack(reference, gain, message)

        def apply_mean(
            self, reference: Tensor, message: Tensor, received: Tensor, factors: Any, gate: Any
        ) -> None:
            as_if_blocking = factors._replace(advance=factors.strength)
            super().apply_mean(reference, message, received, as_if_blocking, gate)
            before[:] = [self._values()]

    with _never_blocking(), patch.object(one_bit, "operations_for", Predicting):
        yield


ABLATIONS = {
    "the rule of 0.3.0": Ablation(released_rule, [_PAIR, _MUON]),
    **_constant("TARGET", 1.2, _PAIR, _MUON, _NARROW),
    **_constant("BLOCKING_TARGET", 1, _PAIR),
    "no step blocks": Ablation(_never_blocking, [_EIGHT]),
    "no step blocks, and workers predict their next update": Ablation(_predicting, [_EIGHT]),
    "the same target for a second bit": Ablation(
        _replaced(default_rule, "blocking_factor", lambda *_: tuning.BLOCKING_TARGET), [_MUON]
    ),
    "the target ignores momentum": Ablation(
        _replaced(motion, "lengthening", lambda _: 1 + tuning.ADAM_PERSISTENCE), [("adafactor", 8)]
    ),
    **_constant("TARGET_DECAY", 0, _MUON),
    "tight early, loose later": Ablation(_in_phases(0.4, 1.5), [_MUON, _NARROW]),
    "loose early, tight later": Ablation(_in_phases(2, 0.7), [_MUON]),
    "no second quantization": Ablation(
        _replaced(operations.Operations, "apply_mean", _apply_exact_mean), [_NARROW]
    ),
    "the pull is always 1": Ablation(
        _replaced(DefaultRule, "gains", lambda *_: Gains(1.0, 1.0)), [_MUON]
    ),
    "the pull is always 1.5": Ablation(
        _replaced(DefaultRule, "gains", lambda *_: Gains(1.5, 1.5)), [("adafactor", 8)]
    ),
    "RMSprop keeps its `alpha`": Ablation(
        _replaced(translation, "alpha_cap", lambda _: 0.0), [_RMSPROP]
    ),
    "`alpha` rises in the first step": Ablation(
        _replaced(translation, "alpha_cap", lambda _: tuning.MAX_BETA2), [_RMSPROP]
    ),
    **_constant("SHORTFALL_POWER", 1, _RMSPROP),
    **_constant("AWAITED_PEAK", 1, _MUON, ("lamb", 8), _RMSPROP),
    **_constant("AWAITED_PLATEAU", 1.7, ("word2vec", 8)),
    "the warm-up is rescaled too": Ablation(
        _replaced(translation, "blocking_cap", lambda *_: tuning.AWAITED_PEAK),
        [("lamb", 8)],
    ),
    **_constant("TARGET_OVER_GRAPH", 0.6, _EIGHT, method='controlled_streaming(topology="ring")'),
}
"""The ablations by the names under which their runs are kept."""
