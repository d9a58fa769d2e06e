"""Averages the inner optimizer's state together with the parameters.

Averaging parameters alone lets momentum and Adam's moments drift apart; that ruined generalization
of decentralized Adam in Kong et al., ICML 2021. With ``state="average"`` they are sent in the same
exchanges as the parameters, by the topology's own weights: the negative weights of accelerated
gossip could make second moments negative, and Adam takes their square root.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions.extension import Extension
from consensus_opt.rounds.state import RoundState
from consensus_opt.transports.tensors import has_mean

_COUNTERS = ("step", "mu_product")
"""Step counters, which would match the shape of a scalar parameter."""


class OptimizerState(Extension):
    """Sends momentum and moments with the parameters."""

    def sends(self, context: RoundContext, state: RoundState) -> list[list[Tensor]]:
        return averaged_state(context.engine.state, context.trained(state.moved))


def averaged_state(state: Mapping[Any, Any], parameters: Sequence[Tensor]) -> list[list[Tensor]]:
    """Return the floating-point state of each parameter's own shape: momentum and moments."""
    return [_of_parameter(state.get(parameter), parameter) for parameter in parameters]


def _of_parameter(held: Any, parameter: Tensor) -> list[Tensor]:
    if not isinstance(held, dict):  # some optimizers keep something else
        return []
    return [
        value
        for key, value in sorted(held.items(), key=lambda entry: str(entry[0]))
        if isinstance(value, Tensor)
        and key not in _COUNTERS
        and value.shape == parameter.shape
        and has_mean(value)
    ]
