"""Follows the steps of a job with ``auto()``, and holds a survey when one is due.

All ranks have to stop for a survey in the same step. A rank whose own steps call for one asks for
it in its next header: that of the backward pass, or that of a round.
"""

import time
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import torch

from consensus_opt.autotune import ladder, optimizers, survey, wording
from consensus_opt.autotune.climb import Phase
from consensus_opt.autotune.ladder import FP32_BYTES, Job, Link, Rung
from consensus_opt.autotune.members import Member, Members
from consensus_opt.autotune.window import EXPOSED_STEPS, Timing, Window
from consensus_opt.backends import memory
from consensus_opt.compression.parameters import ONE_BIT
from consensus_opt.compression.parameters.matrices import Split
from consensus_opt.gradient_sync.exchange import FRUGAL_PASSES
from consensus_opt.methods import Method
from consensus_opt.methods.auto import MAX_GAP, Auto, Decision
from consensus_opt.methods.description.calls import as_call
from consensus_opt.methods.motion import rounded
from consensus_opt.rounds.agreement.handshake import Call
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.rounds.monitoring import data_skew
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import local

_LONG_MESSAGE = 0.5
"""Set: the start sends 2 bits if 4 take longer than these seconds. No step is timed by then."""
_FEWEST_SKETCHES = 3
"""After a shorter start, the test of the data is left to the first rounds."""
_PATIENCE = 40
"""Control has not held the distance if a limit has kept it from sending more in so many steps."""
_TOO_FAR = 1.5
"""Then it also exceeds its target by this factor."""
_TOO_FAR_IN_BUDGET: dict[str | None, float] = {"1bit": 3.0, "low_rank": 12.0}
"""Signs have kept the loss with a tolerance of 3. Low-rank runs that kept it reached 4.4."""
_MOMENTS = 2
"""The first step makes the optimizer's state after its peak of memory, so that peak lacks it."""
_NO_LINK = 1e-9
"""The link of stacked workers, which share one process."""
_RISKS, _KINDS = list(optimizers.RISKS), list(ladder.STREAMING_GAPS)


class _Findings(NamedTuple):
    """What a survey has found, alike on all ranks; ``cosine`` is that of the test of the data."""

    report: survey.Report
    job: Job
    trust: float
    cosine: float | None
    is_too_far: bool


def prepare_start(keeper: Keeper) -> None:
    """Before the first step of ``auto()``, fit its messages to a probe of the link; collective."""
    context = keeper.context
    auto = context.method.auto
    workers = context.transport.size
    if auto is None or auto.link or auto.decision or workers == 1 or context.transport.batch:
        return
    trained = context.trained(())
    device = next((each.device for each in trained if each.is_cuda), torch.device("cpu"))
    _, risk = optimizers.examine(context.engine.base_optimizer, workers)
    with context.guard.hold(), keeper.monitor.log.probing(context.job):
        link, _ = survey.probe(context, device)
        own = sum(local(each).numel() for each in trained)
        values, has_risk = survey.largest(context, [own, bool(risk)])
    size = Job(int(values) * context.shards.size, workers).sends(ladder.QUANTIZED_BYTES)
    keeper.monitor.log.bandwidth = link.bandwidth
    is_frugal = size > _LONG_MESSAGE * link.bandwidth and not has_risk
    keeper.prepare_first_step(FRUGAL_PASSES * int(values) if is_frugal else 0)
    keeper.monitor.began = time.perf_counter()


class Tuner:
    """The part of ``auto()`` that belongs to one optimizer; make it in the first step."""

    def __init__(self, keeper: Keeper) -> None:
        context = keeper.context
        auto = _auto_of(keeper)
        settings = auto, context.transport.size, context.transport.batch
        members = Members.to_join(settings, auto.decision is not None)
        kind, risk = optimizers.examine(context.engine.base_optimizer, context.transport.size)
        has_matrices = bool(Split(_parameters(keeper), group=1).batches)
        self._members = members
        self._number = len(members.all)
        members.all.append(Member(kind, risk, has_matrices))
        self._surveys = members.surveys  # those whose choice this optimizer has followed
        self._given_link = auto.link or (_NO_LINK if context.transport.batch else None)
        self._has_given_up = False

    @property
    def is_settled(self) -> bool:
        """Whether the job is past its start, and tries no rung."""
        return self._members.climb.phase is Phase.WATCH

    # ------------------------------------------------------------------ each step

    def note_step(self, keeper: Keeper) -> bool:
        """Take note of a step; tell whether :meth:`choose` is due, alike on all ranks."""
        members = self._members
        context = keeper.context
        x = _parameters(keeper)
        params = x.numel // context.transport.size if context.transport.batch else x.numel
        sketch = None if keeper.sketch is None else keeper.sketch.take()
        has_ratio = keeper.trust_ratio.is_found if keeper.trust_ratio else False
        own = members.all[self._number]
        own = own._replace(params=params, step=members.steps, is_examining=has_ratio is None)
        members.all[self._number] = own._replace(risk="trust ratio") if has_ratio else own
        members.note_step(self._number, sketch, x.device)
        if self._surveys < members.surveys:
            return True
        return not self._is_stuck(keeper) and self._is_due(keeper)

    def _is_due(self, keeper: Keeper) -> bool:
        members = self._members
        if members.steps == 1:
            return not members.surveys
        has_grown = members.surveyed < len(members.all)
        if members.steps == 2 and (members.climb.phase is Phase.START or has_grown):
            return members.surveys < 2  # a header would delay it by a step, which may be dear
        is_asked = keeper.granted_survey > members.surveys
        return is_asked or _data_differ(keeper) or _is_too_far(keeper)

    def _is_stuck(self, keeper: Keeper) -> bool:
        """Tell whether the method has to stay; if it stays for good, say why once."""
        reason = keeper.why_method_stays()
        if reason and not self._has_given_up:
            self._has_given_up = True
            keeper.monitor.log.note_decision(f"auto() keeps its method, because {reason}.")
        return bool(reason) or keeper.context.join is not None

    def prepare_step(self, keeper: Keeper) -> None:
        """Set up the coming step; call it after a step, and after the change that follows it."""
        members = self._members
        is_timing = self._given_link is None and not self.is_settled
        if self._is_stuck(keeper):
            return
        if is_timing and members.steps - members.window_start < EXPOSED_STEPS:
            keeper.expose()
        if members.stopwatch.running is None:
            members.stopwatch.start(members.steps, _parameters(keeper).device)
        window = members.window if self._given_link is None else Window()
        is_wanted = members.climb.calls_for_survey(members.steps, window)
        request = members.surveys + 1 if is_wanted else 0
        keeper.ask_for_survey(request, is_urgent=self._given_link is None or not self.is_settled)

    # ------------------------------------------------------------------ a survey

    def choose(
        self, keeper: Keeper, can_stream: Callable[[], bool], has_skipped: bool
    ) -> Method | None:
        """Return the method with which to go on, or None if there is no choice yet; collective."""
        members = self._members
        if self._surveys == members.surveys:
            keeper.drain()
            with keeper.context.guard.hold():
                agreed = keeper.checks.before_call(Call.ASK)
                if agreed.ended:  # some ranks are in hvd.join()
                    return None
                findings = self._survey(keeper, can_stream(), has_skipped)
                if findings is None:
                    return None
                self._decide(keeper, findings)
            members.surveys += 1
            members.surveyed = len(members.all)
        self._surveys = members.surveys
        return members.choice

    def _survey(self, keeper: Keeper, can_stream: bool, has_skipped: bool) -> _Findings | None:
        context = keeper.context
        own = self._report(keeper, can_stream, has_skipped)
        report = survey.Report(*survey.largest(context, own))
        if report.has_skipped:
            return None
        self._members.steps = int(report.steps)
        data = keeper.monitor.data_skew
        data_differ = _data_differ(keeper)
        if keeper.sketch is not None:
            data = survey.compare_data(context, self._members.sketches)
            data_differ = data.steps >= _FEWEST_SKETCHES and data.cosine > data_skew.THRESHOLD
        room = -report.minus_room
        auto = _auto_of(keeper)
        before = auto.decision or Decision(0)
        risks = [_RISKS[int(report.risk)], before.risk, "data" * data_differ]
        risks.append("memory" * (room < ladder.COPIES[ONE_BIT]))
        trust = before.trust
        is_too_far = _is_too_far(keeper)
        if is_too_far:
            present = _rung_of(keeper, self._members.rungs)
            if present.is_loose:
                trust = rounded(min(trust, present.gap / auto.max_gap) / 2)
            else:
                risks.append("overlap" if present.name == ladder.OVERLAP else "distance")
        job = Job(
            params=int(report.params) * context.shards.size,
            workers=context.transport.size,
            kind=_KINDS[int(report.kind)],
            risk=optimizers.worst(*risks),
            has_matrices=not report.lacks_matrices,
            room=room,
        )
        cosine = data.cosine if data.steps >= _FEWEST_SKETCHES else None
        return _Findings(report, job, trust, cosine, is_too_far)

    def _report(self, keeper: Keeper, can_stream: bool, has_skipped: bool) -> survey.Report:
        members = self._members
        active = members.active
        device = _parameters(keeper).device
        if device.type == "cuda":  # the times of its steps can be read only once they have ended
            torch.cuda.current_stream(device).synchronize()
        members.window.add(members.stopwatch.take())
        members.stopwatch.running = None  # no step includes a survey
        timing = members.window.timing()
        seconds, computed, messages = timing or Timing(0.0, 0.0, 0.0)
        params = sum(each.params for each in active)
        held = ladder.COPIES[keeper.context.method.compress]
        if keeper.sketch is not None:
            held = 1 / keeper.context.ranks_per_node  # the residuals
        members.copies = max(members.copies, held)
        spare = memory.free_bytes(device) / (FP32_BYTES * max(1, params))
        spare -= _MOMENTS * (members.steps == 1)
        risks = [*(each.risk for each in active), "" if can_stream else "route"]
        return survey.Report(
            steps=members.steps,
            params=params,
            kind=max(_KINDS.index(each.kind) for each in active),
            risk=_RISKS.index(optimizers.worst(*risks)),
            is_examining=any(each.is_examining for each in active),
            lacks_matrices=not all(each.has_matrices for each in active),
            minus_room=-members.copies - max(0.0, spare),
            has_skipped=has_skipped,
            is_frugal=keeper.is_frugal,
            sent=keeper.monitor.log.bytes_sent * keeper.context.job.ranks_per_worker,
            elapsed=time.perf_counter() - keeper.monitor.began,
            is_untimed=timing is None,
            seconds=seconds,
            computed=computed,
            minus_messages=-messages,
        )

    def _decide(self, keeper: Keeper, findings: _Findings) -> None:
        """Make the members' choice, unless the start goes on."""
        members = self._members
        auto = _auto_of(keeper)
        job = findings.job
        link = self._given_link
        carried = None if link is None else FP32_BYTES * job.params / link  # bytes in a step
        members.rungs = ladder.rungs(job, auto.max_gap, findings.trust, carried)
        present = _rung_of(keeper, members.rungs)
        if findings.report.is_frugal:
            present = ladder.frugal(job)
        climb = members.climb
        seen = findings.report.seen
        if carried is not None:
            chosen = climb.advance_untimed(members.rungs, seen, Link(carried))
        else:
            if climb.needs_probe(present, seen.timing):
                with keeper.monitor.log.probing(keeper.context.job):
                    probe = survey.probe(keeper.context, _parameters(keeper).device)
                climb.note_probe(seen.step, *probe)
                keeper.monitor.log.bandwidth = climb.link.bandwidth
            chosen = climb.advance(members.rungs, present, seen)
        if chosen is None:
            return
        members.window = Window(chosen.method.round_trip)
        members.window_start = members.steps
        members.sketches.clear()
        decision = auto.decision
        if decision is None or chosen != present:
            decision = Decision(keeper.state.clock)
            members.is_recorded = False
        self._announce(keeper, findings, present, chosen)
        lasting = job.risk if job.risk in optimizers.LASTING else (auto.decision or decision).risk
        settings = replace(auto, decision=replace(decision, trust=findings.trust, risk=lasting))
        check_identical = keeper.context.method.check_identical
        members.choice = replace(chosen.method, auto=settings, check_identical=check_identical)

    def _announce(self, keeper: Keeper, findings: _Findings, present: Rung, chosen: Rung) -> None:
        """Record a decision. The default log names the first, and leaves out later trials.

        It names another method once the job has settled on it, or has a new reason for it.
        """
        members = self._members
        if members.is_recorded:
            return
        members.is_recorded = self.is_settled
        auto = _auto_of(keeper)
        job, seen = findings.job, findings.report.seen
        earlier = members.announced
        reasons = members.climb.link.bandwidth, job.risk
        is_news = earlier is None or (
            chosen.method != earlier
            and (self.is_settled or findings.is_too_far or reasons != members.reasons)
        )
        if is_news:
            members.announced = chosen.method
            members.reasons = reasons

        facts = f"is given link {auto.link or 0:g}"
        details = wording.of_data(findings.cosine, job.risk)
        if self._given_link is None:
            facts = wording.measured(members.climb, seen)
            details = f"{wording.of_times(members.climb, seen, job.params, present)} {details}"
        option = f"--method '{as_call(chosen.method)}'"
        verdict = f"It chooses {option}{', so the workers take local steps' * chosen.streams}."
        if auto.decision and chosen == present and not (is_news and earlier):
            verdict = f"It keeps {option}, which it chose at step {auto.decision.step}."
        sentences = [
            f"At step {keeper.state.clock}, auto() {facts}.",
            "Control has not held the consensus distance." * findings.is_too_far,
            verdict,
            wording.of_risk(job.risk, auto.max_gap) * (chosen.name != ladder.EXACT),
        ]
        keeper.monitor.log.note_decision(" ".join(filter(None, sentences)), details, is_news)


def _auto_of(keeper: Keeper) -> Auto:
    auto = keeper.context.method.auto
    assert auto is not None
    return auto


def _parameters(keeper: Keeper) -> Buckets:
    return keeper.context.participants(keeper.state.moved).x


def _rung_of(keeper: Keeper, rungs: list[Rung]) -> Rung:
    """Return the rung of the present method, which may no longer be on the ladder."""
    method = replace(keeper.context.method, auto=None, check_identical=True)
    former = Rung("the former method", method, size=0.0)
    return next((rung for rung in rungs if rung.method == method), former)


def _accepts(keeper: Keeper, risk: str) -> bool:
    return optimizers.RISKS[risk].gap <= _auto_of(keeper).max_gap


def _data_differ(keeper: Keeper) -> bool:
    """Tell whether the rounds show that, unless the user accepts it."""
    return keeper.monitor.data_skew.is_certain and not _accepts(keeper, "data")


def _is_too_far(keeper: Keeper) -> bool:
    """Tell whether control has not held the consensus distance, unless the user accepts that."""
    steering = keeper.state.steering
    reading = keeper.monitor.reading
    control = keeper.context.method.steering
    if reading is None or control is None or _accepts(keeper, "distance"):
        return False
    limit = _TOO_FAR
    if control.max_bytes is not None:
        limit = _TOO_FAR_IN_BUDGET[keeper.context.method.compress]
        limit *= max(1.0, _auto_of(keeper).max_gap / MAX_GAP)
    return steering.limited >= _PATIENCE and reading.distance > limit * (steering.target or 0.0)
