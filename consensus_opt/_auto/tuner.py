"""Follows the steps of a job with ``auto()``, and holds a survey when one is due.

All ranks have to stop for a survey in the same step. Identical workers ask for it in the header of
their backward pass. With local steps, it follows from what the headers of the rounds have said.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median_high
from typing import NamedTuple

from torch import Tensor

from consensus_opt._auto import decisions, optimizers, prices, rule, survey, wording
from consensus_opt._auto.decisions import Findings
from consensus_opt._auto.estimates import QUANTIZED_BYTES
from consensus_opt._auto.pace import Pace
from consensus_opt._log import LOG
from consensus_opt.methods import Method
from consensus_opt.methods._auto import MAX_GAP, Auto
from consensus_opt.methods.method import EXACT_BITS
from consensus_opt.methods.motion import rounded
from consensus_opt.quantized._steps import GradientSteps
from consensus_opt.rounds._agreement.handshake import Call
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.rounds.monitoring import _data_skew

_FEWEST_STEPS, _MOST_WAITING = 3, 100
"""The start ends after so few steps, if they have waited for the time of that many."""
_NOTICEABLE = 1.5
"""Set: steps of identical workers that change by this factor lead to a survey."""
_PATIENCE = 40
"""Control has not held the distance if a limit has kept it from sending more in so many steps."""
_TOO_FAR = 1.5
"""Then it also exceeds its target by this factor."""
_TOO_FAR_IN_BUDGET: dict[str | None, float] = {"1bit": 3.0, "low_rank": 12.0}
"""Signs have kept the loss with a tolerance of 3. Low-rank runs that kept it reached 4.4."""
_ABSENCE = 4
"""An optimizer that has taken no step in so many of another's no longer counts."""
_RISKS, _KINDS = list(optimizers.RISKS), list(prices.PRICES)
_IN_JOIN = "the script uses DDP's join(), in which its ranks cannot stop together"
_IN_GRAPH = "a CUDA graph has captured the exchange of gradients"


class _Facts(NamedTuple):
    """What the tuner knows of one optimizer, from its latest step."""

    params: int
    kind: str
    risk: str
    step: int


class _Shared:
    """What the optimizers that train side by side have in common: one pace, and one choice.

    It holds none of them, because each rank collects its garbage at other times.
    """

    def __init__(self, settings: object) -> None:
        self.settings = settings
        self.pace = Pace()
        self.steps = 0
        self.surveys = 0
        self.choice: Method | None = None
        self.members: list[_Facts] = []
        self.sketches: deque[Tensor] = deque(maxlen=_data_skew.STEPS)
        self._sketch: Tensor | None = None
        self._have_stepped: set[int] = set()

    def note_step(self, member: int, waited: float, sketch: Tensor | None) -> None:
        """Count an optimizer's step; a step of the job ends when one of them steps again."""
        self.pace.add_wait(waited)
        if sketch is not None:
            self._sketch = sketch if self._sketch is None else sketch + self._sketch.to(sketch)
        if member in self._have_stepped or not self.steps:
            self.steps += 1
            self.pace.end_step()
            if self._sketch is not None:
                self.sketches.append(self._sketch)
            self._sketch = None
            self._have_stepped.clear()
        self._have_stepped.add(member)


class _Thread(threading.local):
    latest: _Shared | None = None


_THREAD = _Thread()


@dataclass
class _Signs:
    """Why the rounds call for a survey; ``links`` has what each of the latest ones has measured."""

    data_differ: bool = False
    is_too_far: bool = False
    links: Sequence[float] = ()


class Tuner:
    """The part of ``auto()`` that belongs to one optimizer; make it in the first step.

    Optimizers that begin in the same step, as Muon and AdamW or those of a GAN, share their choice.
    """

    def __init__(self, keeper: Keeper) -> None:
        context = keeper.context
        settings = context.method.auto, context.transport.size, context.transport.batch
        shared = _THREAD.latest
        if shared is None or shared.steps > 1 or shared.settings != settings:
            shared = _THREAD.latest = _Shared(settings)
        self._shared = shared
        self._number = len(shared.members)
        kind, risk = optimizers.examine(context.engine.base_optimizer, context.transport.size)
        shared.members.append(_Facts(0, kind, risk, shared.steps))
        self._surveys = shared.surveys  # those whose choice this optimizer has followed
        self._waited = keeper.monitor.log.waited
        self._first_clock = keeper.state.clock
        self._has_given_up = False

    # ------------------------------------------------------------------ each step

    def note_step(self, keeper: Keeper) -> bool:
        """Take note of a step; tell whether :meth:`choose` is due, alike on all ranks."""
        shared = self._shared
        context = keeper.context
        x = context.participants(keeper.state.moved).x
        params = x.numel // context.transport.size if context.transport.batch else x.numel
        own = shared.members[self._number]
        if isinstance(keeper, GradientSteps) and keeper.trust_ratio and keeper.trust_ratio.is_found:
            own = own._replace(risk="trust ratio")
        shared.members[self._number] = own._replace(params=params, step=shared.steps)
        waited = keeper.monitor.log.waited - self._waited
        self._waited += waited
        sketch = keeper.exchange.sketch if isinstance(keeper, GradientSteps) else None
        shared.note_step(self._number, waited, None if sketch is None else sketch.take())
        if self._surveys < shared.surveys:
            return True
        if isinstance(keeper, GradientSteps):
            return self._is_granted(keeper)
        return context.join is None and self._do_rounds_ask(keeper)

    def _is_granted(self, keeper: GradientSteps) -> bool:
        """Pass this rank's request on to the next header, and read the latest one."""
        checker = keeper.exchange.checker
        surveys = self._shared.surveys
        if checker.is_in_join or keeper.exchange.is_captured:
            if not self._has_given_up:
                reason = _IN_JOIN if checker.is_in_join else _IN_GRAPH
                keeper.monitor.log.note_decision(f"auto() keeps its method, because {reason}.")
            self._has_given_up = True
            checker.request = 0
            return False
        checker.request = surveys + 1 if self._wants_survey(keeper) else 0
        checker.is_urgent = not surveys
        return checker.granted > surveys

    def _wants_survey(self, keeper: GradientSteps) -> bool:
        auto = _auto_of(keeper)
        decision = auto.decision
        pace = self._shared.pace
        waited = pace.steps_waited
        if auto.link is not None:
            waited = pace.steps * auto.link * QUANTIZED_BYTES / 4
        enough = _FEWEST_STEPS if waited >= _MOST_WAITING else _data_skew.STEPS
        if decision is None or not self._shared.surveys:
            return pace.steps >= enough
        has_to_see_data = decision.risk == "unseen" and keeper.exchange.sketch is not None
        if has_to_see_data and pace.steps >= enough * 2**decision.checks:
            return True
        change = pace.change if auto.link is None else 1.0
        return decisions.is_worth_a_survey(decision, pace.steps, change, _NOTICEABLE)

    def _do_rounds_ask(self, keeper: Keeper) -> bool:
        auto = _auto_of(keeper)
        assert auto.decision is not None
        clock = keeper.state.clock
        signs = self._signs(keeper)
        is_resumed = not self._shared.surveys and clock >= self._first_clock + _data_skew.STEPS
        if is_resumed or signs.data_differ or signs.is_too_far:
            return True
        change = decisions.lasting_change(auto.decision, signs.links)
        steps = clock - auto.decision.checked_at
        return decisions.is_worth_a_survey(auto.decision, steps, change, decisions.SEVERALFOLD)

    def _signs(self, keeper: Keeper) -> _Signs:
        """Read what the headers of the rounds have said; risks that the user accepts are none."""
        auto = _auto_of(keeper)
        steering = keeper.state.steering
        reading = keeper.monitor.reading
        control = keeper.context.method.steering
        if reading is None or control is None:
            return _Signs()
        limit = _TOO_FAR
        if control.max_bytes is not None:
            limit = _TOO_FAR_IN_BUDGET[keeper.context.method.compress]
            limit *= max(1.0, auto.max_gap / MAX_GAP)
        is_limited = steering.limited >= _PATIENCE and not decisions.allows(auto, "distance")
        data_differ = keeper.monitor.data_skew.is_found
        link = steering.link
        rates = link.rates if link.is_known else ()
        return _Signs(
            data_differ=data_differ and not decisions.allows(auto, "data"),
            is_too_far=is_limited and reading.distance > limit * (steering.target or 0.0),
            links=[rounded(4 * reading.values / rate / link.step) for rate in rates],
        )

    # ------------------------------------------------------------------ a survey

    def choose(
        self, keeper: Keeper, can_stream: Callable[[], bool], has_skipped: bool
    ) -> Method | None:
        """Return the method with which to go on, or None if the survey has to wait; collective."""
        shared = self._shared
        if self._surveys == shared.surveys:
            findings = self._survey(keeper, can_stream(), has_skipped)
            if findings is None:
                return None
            shared.choice = self._decide(keeper, findings)
            shared.surveys += 1
            shared.pace = Pace(shared.pace.step)
            shared.sketches.clear()
        self._surveys = shared.surveys
        return shared.choice

    def _survey(self, keeper: Keeper, can_stream: bool, has_skipped: bool) -> Findings | None:
        keeper.drain()
        with keeper.context.guard.hold():
            agreed = keeper.checks.before_call(Call.ASK)
            if agreed.ended:  # some ranks are in hvd.join()
                return None
            context = keeper.context
            own = self._report(can_stream, has_skipped)
            report = survey.Report(*survey.largest(context, own))
            if report.has_skipped:
                return None
            params = int(report.params) * context.shards.size
            link = _auto_of(keeper).link
            step = rounded(report.step) if link is None else 1.0
            if link is None:
                device = context.participants(keeper.state.moved).x.device
                cluster = survey.measure_cluster(context, device, step)
            else:
                cluster = survey.given_cluster(context, params, link)
            data = keeper.monitor.data_skew
            if not keeper.has_local_steps:
                data = survey.compare_data(context, self._shared.sketches)
                is_quantized = context.method.gradient_bits != EXACT_BITS
                step = rounded(cluster.bare_step(params, step, is_quantized))
        signs = self._signs(keeper) if keeper.has_local_steps else _Signs()
        risk = optimizers.worst(_RISKS[int(report.risk)], _risk_in(data, keeper.has_local_steps))
        workload = rule.Workload(params, step, _KINDS[int(report.kind)], risk)
        cosine = data.cosine if data.steps >= _FEWEST_STEPS else None
        watched_link = median_high(signs.links) if signs.links else None
        return Findings(agreed.clock, cluster, workload, cosine, signs.is_too_far, watched_link)

    def _report(self, can_stream: bool, has_skipped: bool) -> survey.Report:
        shared = self._shared
        members = [each for each in shared.members if shared.steps - each.step <= _ABSENCE]
        risks = [*(each.risk for each in members), "" if can_stream else "route"]
        return survey.Report(
            step=shared.pace.step,
            params=sum(each.params for each in members),
            kind=max(_KINDS.index(each.kind) for each in members),
            risk=_RISKS.index(optimizers.worst(*risks)),
            has_skipped=has_skipped or not shared.pace.step,
        )

    def _decide(self, keeper: Keeper, findings: Findings) -> Method:
        """Return the method after a survey, and say why."""
        present = keeper.context.method
        auto = _auto_of(keeper)
        outcome = decisions.after_survey(auto, findings)
        method = present
        log = keeper.monitor.log
        if outcome.is_new:
            best = outcome.verdict.best
            method, call = rule.call_of(best, None if auto.link is None else best.budget)
            line = wording.line(auto, findings, outcome, call)
            log.note_decision(line, f"{call} at step {findings.clock}")
        else:
            call = rule.EXACT if present.gradient_bits == EXACT_BITS else outcome.decision.name
            line = wording.line(auto, findings, outcome, call)
            if not self._shared.surveys:  # the check after a resume
                log.note_decision(line)
            elif keeper.context.is_rank_0:
                LOG.log(logging.DEBUG, "consensus_opt: %s", line)
        settings = replace(auto, decision=outcome.decision)
        return replace(method, auto=settings, check_identical=present.check_identical)


def _auto_of(keeper: Keeper) -> Auto:
    auto = keeper.context.method.auto
    assert auto is not None
    return auto


def _risk_in(data: _data_skew.DataSkew, has_local_steps: bool) -> str:
    if has_local_steps:
        return "data" if data.is_found else ""
    if data.steps < _FEWEST_STEPS:
        return "unseen"
    return "data" if data.cosine > _data_skew.THRESHOLD else ""
