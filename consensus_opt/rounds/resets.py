"""What becomes of a worker's state when a round is dropped, or the workers or weights change."""

from __future__ import annotations

from consensus_opt.methods.steering_state import SteeringState
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.rounds.state import NO_STEPS, State
from consensus_opt.rounds.state_dict.format import warn_of_loss


def without_flight(context: Context, state: State) -> State:
    """Drop the rounds in flight and the last sketches."""
    if state.model_compressor is not None:
        state.model_compressor.drop_transfers()
        if context.method.topology is not None:  # the neighbours' references would pull the old way
            state = state._replace(compressors=())
    return state._replace(launched=None, drift=state.drift._replace(rows=None))


def without_shared_state(
    context: Context, state: State, why: str, drops_flight: bool = False
) -> State:
    """Reset state that is invalid after the workers change, and warn."""
    lost = {
        "the state of the control": state.control or state.steering != SteeringState(),
        "the error-feedback state": any(each.buffers for each in state.compressors),
        "the control variates": context.method.state == "control_variates" and state.has_averaged,
        "the round in flight": drops_flight,
    }
    names = [name for name, is_there in lost.items() if is_there]
    if names and not context.is_elastic:  # there it happens at every change of members
        warn_of_loss(" and ".join(names), why)
    return state.reset()


def for_other_workers(context: Context, state: State, why: str) -> State:
    """Reset all that refers to the earlier workers, and warn."""
    state = without_shared_state(context, state, why, drops_flight=state.launched is not None)
    control_variates.reset(context.engine.state)
    return state._replace(
        launched=None, exchanges=0, gradients=NO_STEPS, loss=NO_STEPS, update=None
    )
