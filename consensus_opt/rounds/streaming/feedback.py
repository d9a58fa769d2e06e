"""What a streamed method learns from a round's headers, before the round is applied.

It learns only then, also if the headers came earlier. So a round that is resumed, or runs in
``join()``, leads to the same decisions.

The reference copy must be bitwise identical on all ranks. So each header has a checksum of it, and
the workers rebuild it if the checksums differ.
"""

from dataclasses import replace

import torch
from torch import Tensor

from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.state import RoundState
from consensus_opt.rounds.streaming import writes
from consensus_opt.rounds.streaming.parts import repeats


def observe(
    context: RoundContext, state: RoundState, plan: Plan
) -> tuple[RoundState, Tensor | None]:
    """Return the new state, and a flag that tells whether the round may change the parameters.

    A reference that is stale or split would move values that the script has written, and scatter
    the workers. Such a round is not applied, and the next one makes a new reference.
    """
    if plan.measured is None or not state.has_averaged:  # the workers have changed since its launch
        return state, None
    reading, _, is_written, is_split, *_ = plan.measured
    state = _steered(context, state, plan)
    cost = writes.interval(context.method, plan.part)
    is_stale = is_written and writes.are_rare(state.steering, cost)
    ends_step = not repeats(context, state)
    state = replace(state, steering=writes.with_debt(state.steering, cost, is_written, ends_step))
    if is_written:
        state = replace(state, writes=state.writes._replace(is_pending=None))
    if is_split and context.job.is_rank_0:
        context.warn_once(
            "split",
            f"the ranks' references of the compression differ at step {plan.clock}, and are "
            "rebuilt with one broadcast of the model. They were loaded from different checkpoints, "
            "or a device computes or transmits wrongly; if it recurs, test the nodes' memory",
        )
    if state.model_compressor is not None:
        steering, jumps = writes.with_lag(state.steering, reading)
        if context.method.follows_link and not reading.lag:  # a new reference's rounding is no jump
            steering = steering._replace(lag=None)
        state = replace(state, steering=steering)
        is_stale |= jumps or is_split
    if is_stale and state.compressors:
        if is_written and context.job.is_rank_0:
            context.diagnostics.count_rebuild(context.method.follows_link)
        if state.model_compressor is not None:
            state.model_compressor.reset()
        return replace(state, compressors=()), torch.tensor(False, device="cpu")
    # A round that was in flight for several steps has seen several searches.
    is_found = state.writes.is_pending if context.method.round_trip > 1 else state.writes.is_new
    if is_found is None or plan.part.is_awaited:
        return state, None
    return state, ~is_found if writes.are_rare(state.steering, cost) else None


def _steered(context: RoundContext, state: RoundState, plan: Plan) -> RoundState:
    """Update the control, and DPPF's radius and drift."""
    assert plan.measured is not None
    method = context.method
    reading = plan.measured.reading
    steering = state.steering
    if method.steering is not None:
        decay = plan.lr / plan.changes["peak_lr"] if plan.changes["peak_lr"] else 0.0
        steering = method.steering.rule.observe(reading, steering, plan.part.total, decay)
        descent = steering.descent.after(plan.measured.gradients, plan.changes["peak_lr"])
        steering = steering._replace(descent=descent)
    if method.pushes:
        context.diagnostics.check_radius(method.force, plan.push, reading.norm)
        radius = reading.radius if reading.radius > reading.rounding else 0.0
        steering = steering._replace(radius=radius)
    if method.force.radius is not None and method.measures_updates:
        ends_period = plan.part.number + 1 == plan.part.total
        drift = state.drift.after_step(plan.measured.updates, reading.norm, ends_period)
        state = replace(state, drift=drift)
    return replace(state, steering=steering)
