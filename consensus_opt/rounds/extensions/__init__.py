"""Hooks that methods add to steps and rounds, one extension per file."""

from consensus_opt.methods import Method
from consensus_opt.rounds.extensions.control_variates import ControlVariates
from consensus_opt.rounds.extensions.drift import DriftMeter
from consensus_opt.rounds.extensions.extension import Extension
from consensus_opt.rounds.extensions.optimizer_risks import OptimizerRisks
from consensus_opt.rounds.extensions.optimizer_state import OptimizerState
from consensus_opt.rounds.extensions.outer_step import OuterStep
from consensus_opt.rounds.extensions.quasi_global_momentum import QuasiGlobalMomentum
from consensus_opt.rounds.extensions.short_steps import ShortSteps
from consensus_opt.rounds.extensions.translation import Translation
from consensus_opt.rounds.monitoring.risks import may_fall_back

_BY_STATE_POLICY: dict[str, type[Extension]] = {
    "average": OptimizerState,
    "control_variates": ControlVariates,
    "quasi_global": QuasiGlobalMomentum,
}


def extensions_of(method: Method) -> list[Extension]:
    """Return a method's extensions in the order in which they run: the drift is measured last."""
    found = [_BY_STATE_POLICY[method.state]()] if method.state in _BY_STATE_POLICY else []
    if method.translate or may_fall_back(method):
        found.append(OptimizerRisks())
    if may_fall_back(method):
        found.append(ShortSteps())
    if method.translate:
        found.append(Translation())
    if method.outer is not None:
        found.append(OuterStep(method.outer))
    if method.force.radius is not None and not method.adds_differences:
        found.append(DriftMeter())
    return found
