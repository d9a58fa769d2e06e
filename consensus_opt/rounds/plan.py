"""Decides whether a round is due, and what it does. Nothing here changes the state.

Each decision is a function of the clock, the method and numbers that are bitwise identical on all
ranks (contract C3); planning may gather such numbers.

The symbols are those of ``methods/force.py``: x_m are the parameters of worker m, x_C is the centre
toward which workers are pulled, alpha is the strength of the pull, and lambda that of the push.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor
from torch.profiler import record_function

from consensus_opt.advice import advice
from consensus_opt.compression.parameters import AnyCompressor, ModelCompressor, compressor
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.methods.averaging import Leader, Weighted
from consensus_opt.methods.consensus_distance import Sketch, of_squares
from consensus_opt.methods.control import Forecast, Outcome
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.state import Changes, RoundState
from consensus_opt.rounds.streaming import parts
from consensus_opt.rounds.streaming.meter import Measured
from consensus_opt.topology.mixing_matrix import Matrix, MixingMatrix
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import total

_FROZEN_CYCLES = 8
"""Cycles of parts for which a layer that was just frozen stays in the rounds."""


class Spread(NamedTuple):
    """How far the workers are from x_C, the mean or the gossip average; one row for each worker.

    Attributes:
        squared: The squared distance, ``r^2 = ||x_m - x_C||^2``.
        pushes: ``lambda / r``. Under a leader, r is the distance from the leader here.
        before: The sketch (a random projection) of the worker's parameters before the round.
        after: The sketch that it will have after the round.
    """

    squared: Tensor
    pushes: Tensor
    before: Matrix
    after: Matrix


class Plan(NamedTuple):
    """What a round will do.

    Attributes:
        clock: The step to which the round belongs.
        lr: The learning rate on which ranks have agreed.
        changes: The new values that ``Rounds`` gives its state when it launches the round.
        part: The part of the model that is sent.
        compressors: One for each bucket of that part, or one for the whole model.
        forgets_frozen: Whether parameters that have stopped training leave the rounds after it.
        outcome: The control's decision: the number of exchanges.
        matrices: One for each exchange; None for the mean over all workers.
        weight: The weight of this worker in x_C, 1 on average; None for equal weights.
        spread: The workers' distances from x_C; None for methods that do not push.
        strength: ``alpha - lambda / r`` of a streamed round, for the r of the round before.
        measured: What the headers of a streamed round say, once they are in.
    """

    clock: int
    lr: float
    changes: Changes
    part: Part
    compressors: Sequence[AnyCompressor]
    forgets_frozen: bool
    pull: float
    push: float
    outcome: Outcome = Outcome(1)
    matrices: Sequence[MixingMatrix] | None = None
    weight: Tensor | None = None
    spread: Spread | None = None
    strength: float = 1.0
    measured: Measured | None = None

    @property
    def mixing(self) -> MixingMatrix | None:
        """The graph of the first exchange; None for an all-reduce."""
        return self.matrices[0] if self.matrices else None


def is_due(context: RoundContext, state: RoundState) -> bool:
    """Tell whether a round comes with the next step."""
    return state.clock + 1 >= _next_round(context, state) and context.has_peers


def steps_without_round(context: RoundContext, state: RoundState) -> int:
    """Return how many of the next steps send nothing. An overlapped round starts a step early."""
    steps = _next_round(context, state) - state.clock - 1
    return steps - 1 if context.method.overlap else steps


def _next_round(context: RoundContext, state: RoundState) -> int:
    timing = context.method.timing
    period = state.period.at(context.engine.lr()) if timing.uses_lr else state.period
    return timing.next_round(period.last_round, period.agreed_lr, context.total_steps)


def plan(context: RoundContext, state: RoundState, x: Buckets, part: Part) -> Plan:
    """Plan the round that starts from ``state``, after ``begin_period`` was called for it."""
    lr = state.period.agreed_lr
    changes: Changes = {"peak_lr": max(lr, state.peak_lr), "has_averaged": True}
    changes |= {"update": None, "sketch": None}
    compressors = _compressors(context, state, x, part, changes)
    is_streamed = context.method.adds_differences
    cycles = _FROZEN_CYCLES * part.total
    forgets_frozen = not is_streamed or state.exchanges % cycles + part.size >= cycles
    pull, push = _strengths(context, state, lr, changes["peak_lr"])
    planned = Plan(state.clock, lr, changes, part, compressors, forgets_frozen, pull, push)
    if not is_streamed:
        return _decide(context, state, x, planned)
    matrices = context.method.average.matrices(context.transport.size, parts.cycle(context, state))
    return planned._replace(matrices=matrices, strength=parts.strength(state, pull, push))


def _compressors(
    context: RoundContext, state: RoundState, x: Buckets, part: Part, changes: Changes
) -> Sequence[AnyCompressor]:
    """Return the compressors of a part; error feedback is reset if the parameters change."""
    make = partial(compressor, context.method.compress, context.method.adds_differences)
    if not (first := make()).is_stateful:
        return [first] * len(part.of(x))
    serves_model = isinstance(first, ModelCompressor)
    buckets = [1] if serves_model else list(map(len, x.parts(part.total)))
    found = state.compressors
    changes["compressed"] = owners = list(map(id, x.owners))
    if state.compressed not in (None, owners) or len(found) != sum(buckets):
        changes["compressors"] = found = [make() for _ in range(sum(buckets))]
    if serves_model:
        return found
    start = sum(buckets[: part.number])
    return found[start : start + buckets[part.number]]


def _decide(context: RoundContext, state: RoundState, x: Buckets, planned: Plan) -> Plan:
    """Ask the method's force, control and average; add their new state to the plan's changes."""
    method = context.method
    changes = planned.changes
    changes["control"] = control = dict(state.control)
    measure = partial(_forecast, context, state, x, changes)
    outcome = method.control.decide(state.clock, context.total_steps, measure, control)
    if outcome.distance is not None:  # based on a measurement: all ranks use rank 0's decision
        every = gather_numbers(context.transport, [outcome.exchanges])
        outcome = replace(outcome, exchanges=int(context.shards.gather(every[0])[0]))
    matrices = method.average.matrices(context.transport.size, state.exchanges, outcome.exchanges)

    weights = _weights(context, state, changes) if method.weighs_by else None
    weight = None if weights is None else context.own(torch.from_numpy(weights * len(weights)))
    pushes = planned.push > 0 or method.force.radius is not None
    spread = _spread(context, x, matrices, weights, planned) if pushes else None
    return planned._replace(outcome=outcome, matrices=matrices, weight=weight, spread=spread)


def _strengths(
    context: RoundContext, state: RoundState, lr: float, peak: float
) -> tuple[float, float]:
    """Return alpha and lambda."""
    force = context.method.force
    at = state.clock, context.total_steps, lr, peak
    if context.total_steps is None:
        context.diagnostics.check_schedules(force, lr, peak, context.spell)
    pull = force.pull.at(*at)
    if force.radius is None:
        return pull, force.push.at(*at)
    return pull, pull * force.radius.at(*at) * state.drift.largest


def _pop_accumulator(
    context: RoundContext, state: RoundState, what: str, changes: Changes
) -> Tensor:
    """Return the accumulated "gradients" or "loss" with its step count, and reset both."""
    taken: Tensor = getattr(state, what).clone()
    changes[what] = torch.zeros_like(taken)
    if what == "gradients":  # summed over the shards later, so each counts a fraction of a step
        taken[..., 1] /= context.shards.size
    return taken.expand(*context.transport.batch, 2)


def _forecast(
    context: RoundContext, state: RoundState, x: Buckets, changes: Changes, meter: Sketch
) -> Forecast:
    """Estimate the consensus distance now, and after 1, 2, ... exchanges."""
    method = context.method
    with record_function("consensus_opt::measure"):
        wanted = method.control.uses_gradients
        sample = [*x.sample().values()]
        norms = _pop_accumulator(context, state, "gradients", changes) if wanted else None
        rows, extra = meter.gather(sample, context.transport, state.clock, norms, context.shards)
    return (of_squares(each, extra) for each in method.average.forecast(rows, state.exchanges))


def _weights(context: RoundContext, state: RoundState, changes: Changes) -> Matrix:
    """Return the weight of each worker in x_C."""
    transport = context.transport
    average = cast(Weighted, context.method.average)
    accumulated = _pop_accumulator(context, state, average.by, changes)
    own = transport.of_worker(total(accumulated, context.shards))
    sums, steps = transport.gather(own).numpy().T
    precedes_training = context.method.mix_first and state.clock == 1  # and so a closure's loss
    if not steps.any() and average.by == "loss" and not precedes_training:
        how = advice(
            "write optimizer.report_loss(loss) before optimizer.step(), or give step() a closure",
            "this script's optimizer does not see the loss, so choose another --method",
        )
        raise ValueError(
            f"{average} needs the training loss of each worker, and none was reported since "
            f"the last round; {how}"
        )
    measured = np.where(steps > 0, sums / np.maximum(steps, 1), np.inf)
    return average.weights(np.nan_to_num(measured, nan=np.inf))


def _spread(
    context: RoundContext,
    x: Buckets,
    matrices: Sequence[MixingMatrix] | None,
    weights: Matrix | None,
    planned: Plan,
) -> Spread:
    """Estimate each worker's distance from x_C with sketches, before a bucket is sent."""
    with record_function("consensus_opt::measure"):
        rows, rounding = sketches(context, x)
    centres = rows.mean(0, keepdims=True) if matrices is None else rows
    for mixing in matrices or ():
        centres = mixing.weights @ centres
    norm = math.sqrt((centres**2).sum(1).mean())
    context.diagnostics.check_radius(context.method.force, planned.push, norm)
    squared = torch.from_numpy(((centres - rows) ** 2).sum(1))
    pushes = torch.where(squared > rounding, planned.push / squared.sqrt(), 0.0)
    if weights is not None and planned.push > 0 and isinstance(context.method.average, Leader):
        away = torch.from_numpy(((rows[weights.argmax()] - rows) ** 2).sum(1))
        pushes = torch.where(away > rounding, planned.push / away.sqrt(), 0.0)
        pushes[weights.argmax()] = planned.pull  # so the leader stays, also if x_C is compressed
    after = rows + (planned.pull - pushes.numpy())[:, None] * (centres - rows)
    return Spread(squared, pushes, rows, after)


def sketches(context: RoundContext, x: Buckets) -> tuple[Matrix, float]:
    """Return a sketch of each worker, with the same signs in all rounds; a collective call.

    Also return the largest squared distance that rounding error can explain: the mean over the
    workers of ``sum (8 eps ||x||)^2``, with the machine epsilon of each dtype.
    """
    sample = x.sample()
    transport = context.transport
    rounding = torch.zeros(transport.batch, dtype=torch.float64, device=x.device)
    for (_, dtype), values in sample.items():
        norms = torch.linalg.vector_norm(values, dim=-1, dtype=torch.float64)
        rounding += (8 * torch.finfo(dtype).eps * norms.to(rounding)) ** 2
    beside = rounding.unsqueeze(-1)
    rows, (limit,) = Sketch().gather([*sample.values()], transport, 0, beside, context.shards)
    return rows, limit
