"""What a streamed method learns from a round's headers, before the round is applied.

It learns only then, also if the headers came earlier. So a round that is resumed, or runs in
``join()``, leads to the same decisions.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from consensus_opt.methods import tuning
from consensus_opt.methods.steering import Reading, SteeringState
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.state import State
from consensus_opt.rounds.streaming.parts import repeats


def observe(context: Context, state: State, plan: Plan) -> tuple[State, Tensor | None]:
    """Return the new state, and the gate through which the round reaches the parameters.

    A reference that is stale or split would move values that the script has written, and scatter
    the workers. Such a round is not applied, and the next one makes a new reference.
    """
    if plan.measured is None or not state.has_averaged:  # the workers have changed since its launch
        return state, None
    reading, _, is_written, is_split = plan.measured
    state = _steered(context, state, plan)
    is_stale = is_written and _heeds_writes(context, state.steering, plan)
    state = state._replace(steering=_with_write_debt(context, state, plan, is_written))
    if is_written:
        state = state._replace(writes=state.writes._replace(is_pending=None))
    if is_split and context.is_rank_0:
        context.diagnostics.warn_once(
            "split",
            f"the ranks' references of the compression differ at step {plan.clock}, and are "
            "rebuilt with one broadcast of the model. They were loaded from different checkpoints, "
            "or a device computes or transmits wrongly; if it recurs, test the nodes' memory",
        )
    if state.model_compressor is not None:
        steering, jumps = _with_lag(state.steering, reading)
        state = state._replace(steering=steering)
        is_stale |= jumps or is_split
    if is_stale and state.compressors:
        if is_written and context.is_rank_0:
            context.diagnostics.count_rebuild()
        if state.model_compressor is not None:
            state.model_compressor.reset()
        return state._replace(compressors=()), torch.tensor(False, device="cpu")
    if state.writes.is_new is None or plan.part.is_awaited:
        return state, None
    return state, ~state.writes.is_new if _heeds_writes(context, state.steering, plan) else None


def _steered(context: Context, state: State, plan: Plan) -> State:
    """Update the control, and DPPF's radius and drift."""
    assert plan.measured is not None
    method = context.method
    reading = plan.measured.reading
    steering = state.steering
    if method.steering is not None:
        decay = plan.lr / plan.changes["peak_lr"] if plan.changes["peak_lr"] else 0.0
        steering = method.steering.observe(
            reading, steering, plan.part.total, decay, method.translate
        )
    if method.pushes:
        context.diagnostics.check_radius(method.force, plan.push, reading.norm)
        radius = reading.radius if reading.radius > reading.rounding else 0.0
        steering = steering._replace(radius=radius)
    if method.force.radius is not None and method.measures_updates:
        ends_period = plan.part.number + 1 == plan.part.total
        drift = state.drift.after_step(plan.measured.updates, reading.norm, ends_period)
        state = state._replace(drift=drift)
    return state._replace(steering=steering)


def _write_interval(context: Context, plan: Plan) -> int:
    """Return the steps that each write costs. Control, or else a whole cycle, makes up for it."""
    steering = context.method.steering
    is_fixed = steering is None or steering.share is not None
    cycle = math.ceil(plan.part.total / plan.part.size) + plan.part.steps + 1
    return max(tuning.WRITE_INTERVAL, cycle if is_fixed else 0)


def _heeds_writes(context: Context, steering: SteeringState, plan: Plan) -> bool:
    """Tell whether writes are rare. Frequent ones would keep parts from ever being averaged."""
    return steering.write_debt < tuning.WRITE_BURST * _write_interval(context, plan)


def _with_write_debt(context: Context, state: State, plan: Plan, is_written: bool) -> SteeringState:
    interval = _write_interval(context, plan)
    debt = state.steering.write_debt + interval * is_written - (not repeats(context, state))
    most = (tuning.WRITE_BURST + 1) * interval
    return state.steering._replace(write_debt=min(max(0, debt), most))


def _with_lag(state: SteeringState, reading: Reading) -> tuple[SteeringState, bool]:
    """Also tell whether the parameters have left the reference by far more than a step explains.

    That finds large writes among frequent small ones, and those that change no norm.
    """
    recent = tuning.WRITE_DECAY * state.jumps
    before = math.inf if state.lag is None else state.lag
    usual = before + (reading.step or 0.0) + reading.distance + reading.rounding
    if reading.lag > tuning.JUMP * usual and recent < tuning.MAX_JUMPS:
        return state._replace(jumps=recent + 1), True
    lag = max(reading.lag, tuning.WRITE_DECAY * (state.lag or 0.0))
    return state._replace(jumps=recent, lag=lag), False
