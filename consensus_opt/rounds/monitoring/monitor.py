"""``RoundMonitor`` makes the record of each round, and looks in it for reasons to warn."""

from dataclasses import replace

import torch

from consensus_opt.backends.route import Route
from consensus_opt.compression.parameters import model_compressor
from consensus_opt.methods.steering import Steering
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.monitoring import data_skew, unaveraged
from consensus_opt.rounds.monitoring.losses import MeanLoss
from consensus_opt.rounds.monitoring.risks import Risk, ends, may_fall_back
from consensus_opt.rounds.pending_round import PendingRound
from consensus_opt.rounds.state import RoundState
from consensus_opt.rounds.streaming.meter import Measured
from consensus_opt.rounds.streaming.parts import repeats
from consensus_opt.transports.tensors import in_memory_order
from consensus_opt.worker import own_saves
from consensus_opt.worker.log import gradient_sample
from consensus_opt.worker.log.stragglers import with_step_times
from consensus_opt.worker.log.telemetry import RoundRecord
from consensus_opt.worker.log.wording import is_link, remedy_for
from consensus_opt.worker.monitor import Monitor
from consensus_opt.worker.parameters import Named

_PATIENCE = 20
"""The number of steps for which a limit may keep the distance above its target without effect.

After that the job warns, or falls back on identical workers.
"""


class RoundMonitor:
    """Follows the rounds of one method, and passes their records to the optimizer's ``monitor``.

    Attributes:
        losses: The training losses for the next record.
        waited: Seconds that the current round has blocked in the foreground.
        data_skew: What the latest streamed rounds show of the workers' data.
        risk: The worst reason to fall back on identical workers that a round has told all ranks.
        excuses_next_step: Whether the next step may be the same on all workers without a warning.
    """

    def __init__(self, monitor: Monitor) -> None:
        self._monitor = monitor
        self.losses = MeanLoss()
        self.waited = 0.0
        self.data_skew = data_skew.DataSkew()
        self.risk = Risk.NONE
        self.excuses_next_step = False
        self._norms: Named = {}
        # The combined record so far of a round that consists of repeated exchanges.
        self._first: RoundRecord | None = None
        self._limited = 0  # the control's count of limited steps, after the last exchange

    def start(self, context: RoundContext, state: RoundState) -> None:
        """Check the settings in the first step, and in the first one after a load."""
        self._norms = {} if context.is_supervised else unaveraged.norms(context)
        self._limited = state.steering.limited
        self._monitor.start_log(context, state)
        if not context.is_supervised:
            self._monitor.saves.start(context)
        _check_period(context, state, context.total_steps or self._monitor.expected_steps)

    def after_update(self, context: RoundContext, state: RoundState) -> None:
        """Sample the gradients every few steps.

        This follows the update, because an inner Horovod optimizer averages them only then.
        """
        if self.excuses_next_step and context.diagnostics.watched is not None:
            context.diagnostics.watch(context.participants(state.moved).x.rows)
        self.excuses_next_step = False
        has_peers = context.transport.size > 1 and not context.transport.batch
        earlier_steps = state.clock - context.method.mix_first  # mix_first has counted this step
        if earlier_steps % gradient_sample.INTERVAL == 0 and has_peers:
            context.diagnostics.gradients.take(context.inventory.shared().values())

    def sketch_gradients(self, context: RoundContext, route: Route) -> None:
        """Sketch this step's gradients, to rescale the learning rate and to detect skewed data."""
        if not (context.has_peers and may_fall_back(context.method)):
            return
        batch = context.transport.batch
        # The gradients go by position. Their names differ between engines, and would seed different
        # sketches, which would lead to different learning rates.
        found = {str(position): p.grad for position, p in enumerate(context.trained(()))}
        dense = {n: g for n, g in found.items() if g is not None and g.layout == torch.strided}
        if all(grad is None for grad in found.values()):  # ZeRO keeps them elsewhere
            dense = {str(i): g for i, g in enumerate(route.gradients(context.engine.parameters()))}
        flat = {name: in_memory_order(g, batch).reshape(*batch, -1) for name, g in dense.items()}
        context.diagnostics.gradient_sketch.add(flat, of_all=max(len(found), len(flat)))

    def report(self, context: RoundContext, state: RoundState, pending: PendingRound) -> None:
        """Record the round that has led to ``state``."""
        limit = _limit(pending, state, state.steering.limited > self._limited)
        self._limited = state.steering.limited
        record = _record(pending, state, self.waited + pending.waited, limit)
        if ends(risk := Risk(pending.agreed.risk), context.method):
            self.risk = max(self.risk, risk)
        if pending.plan.measured is not None:
            self._look_for_risks(context, state, pending.plan.measured)
        if self._first is not None and self._first.step == record.step:
            record = _together(self._first, record)
        self._first = record if repeats(context, state) else None
        if self._first is not None:
            return
        record = replace(record, loss=self.losses.take())
        x = pending.write_back.parameters
        self._monitor.publish(record, context, x, context.diagnostics.are_averaged)
        is_users_limit = not _has_default_limit(context)
        if context.job.is_rank_0 and is_users_limit and state.steering.limited == _PATIENCE:
            context.warn_once("limited", _above_target(record))
        is_due = state.rounds <= 4 or state.rounds % 32 == 0  # the check walks the whole model
        if is_due and not context.is_supervised:
            self._norms = unaveraged.check(context, self._norms)
        self._check_saves(context)

    def _check_saves(self, context: RoundContext) -> None:
        saves = self._monitor.saves
        if context.is_supervised or self._monitor.log.has_formed_mean:
            saves.stop()
        diagnostics = context.diagnostics
        if saves.check(context, may_compare=not diagnostics.notes):  # they share a header's field
            diagnostics.note("own model", own_saves.WARNING, "saved")

    def _look_for_risks(self, context: RoundContext, state: RoundState, measured: Measured) -> None:
        """Check a streamed round's measurements for risks, which the next header then reports."""
        self.data_skew.add(measured.gradients, measured.reading.distance)
        if not may_fall_back(context.method):
            return
        if self.data_skew.is_certain:
            context.diagnostics.risks.add(Risk.DATA)
        if state.steering.limited >= _PATIENCE and _has_default_limit(context):
            context.diagnostics.risks.add(Risk.DISTANCE)


def _check_period(context: RoundContext, state: RoundState, steps: int | None) -> None:
    """Warn if training ends before its first round."""
    if steps is None or state.rounds or context.transport.size == 1:
        return
    period, timing = state.period, context.method.timing
    first = timing.next_round(period.last_round, period.agreed_lr, context.total_steps)
    if first > steps and not timing.uses_lr:
        context.warn_once(
            "period",
            f"the first round is due at step {first}, and training has {steps} steps, so each "
            f"worker trains alone; choose a shorter period, as in "
            f"{context.spell('period', max(1, steps // 10))}",
        )


def _has_default_limit(context: RoundContext) -> bool:
    """Tell whether streaming has the default control, which sends up to 4 bits in a step."""
    return context.method.steering == Steering()


def _together(first: RoundRecord, repeated: RoundRecord) -> RoundRecord:
    return replace(
        first,
        round=repeated.round,
        exchanges=first.exchanges + repeated.exchanges,
        bytes_sent=first.bytes_sent + repeated.bytes_sent,
        bits=first.bits and first.bits + (repeated.bits or 0.0),
        wait_seconds=first.wait_seconds + repeated.wait_seconds,
    )


def _above_target(record: RoundRecord) -> str:
    budget = f" within the link's budget of {record.budget} bytes" if is_link(record.limit) else ""
    return (
        f"the consensus distance is {record.distance:.3g} at step {record.step}, and stays above "
        f"its target of {record.target:.3g}{budget}. The model may end worse than DDP's; "
        f"{remedy_for(record.limit)}"
    )


def _limit(pending: PendingRound, state: RoundState, is_steering_limited: bool) -> str | None:
    """Return the argument that has kept control from sending more, as the user writes it."""
    method = pending.context.method
    spell = pending.context.engine.spell
    if method.steering is not None and is_steering_limited:
        reading = pending.plan.measured.reading if pending.plan.measured else None
        name = method.steering.binding_limit(state.steering, reading)
        return spell(name, getattr(method.steering, name))
    outcome = pending.plan.outcome
    return spell("max_exchanges", outcome.exchanges) if outcome.is_limited else None


def _distance(pending: PendingRound) -> tuple[float | None, str]:
    """Return the consensus distance, if the round knows it, and its source."""
    plan = pending.plan
    if plan.measured is not None:
        return plan.measured.reading.distance, "sketch"
    if plan.outcome.distance is not None or plan.matrices is not None:
        return plan.outcome.distance, "sketch"
    if plan.spread is not None:
        return plan.spread.squared.mean().sqrt().item(), "sketch"
    return 0.0 if pending.gives_average else None, "exact"


def _bits(pending: PendingRound) -> float | None:
    part = pending.plan.part
    method = pending.context.method
    if method.steering is None or not model_compressor(method.compress):
        return None
    return part.bits * part.size / part.total


def _record(
    pending: PendingRound, state: RoundState, waited: float, limit: str | None
) -> RoundRecord:
    context = pending.context
    plan = pending.plan
    step_times = context.timer.of_workers
    if step_times and context.timer.busy:  # under gossip they are only the neighbours'
        step_times = {context.transport.rank: context.timer.busy} | step_times
    distance, source = _distance(pending)
    radius = None
    pushed = plan.strength < plan.pull and plan.measured is not None
    if plan.spread is not None:
        radius = context.own(plan.spread.squared).mean().sqrt().item()
        pushed = bool((context.own(plan.spread.pushes) > 0).all())
    elif plan.measured is not None and context.method.pushes:
        radius = plan.measured.reading.radius
    link = state.steering.link
    knows_link = context.times_link and link.is_known
    record = RoundRecord(
        step=max(plan.clock, state.clock),
        round=state.rounds,
        exchanges=plan.outcome.exchanges,
        distance=distance,
        distance_source=None if distance is None else source,
        target=state.steering.target if context.method.steering else plan.outcome.target,
        radius=radius,
        pull=plan.pull,
        push=plan.push,
        pushed=pushed,
        bytes_sent=pending.bytes_sent,
        wait_seconds=waited,
        due_step=plan.clock,
        share=plan.part.size / plan.part.total,
        is_awaited=plan.part.is_awaited or not (context.method.overlap or context.method.delay),
        limit=limit,
        bits=_bits(pending),
        budget=round(link.hidden_bytes) if knows_link else None,
        bandwidth=link.bandwidth if knows_link else None,
        round_trip=link.round_trip if knows_link else None,
    )
    return with_step_times(record, step_times)
