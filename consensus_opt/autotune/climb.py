"""Chooses the next rung from what a job has measured. It reads no clock and sends no message.

All ranks give it the same numbers, and so they choose alike (contract C3). A job goes through
three phases, each of which ends with a survey:

- In the *start*, it has gradients in 4 or 2 bits, and sketches them for the test of the data.
- In a *trial*, it times a window of steps on a rung. Then it moves on, goes back, or settles.
- In a *watch*, it only looks out for slower steps. Those, or the end of a pause, lead to a new
  probe of the link and to a new trial.

A rung that has not been tried counts with its bound. So it is tried if it may be better, and from
then on it counts with what it has achieved.
"""

import math
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from consensus_opt.autotune import ladder
from consensus_opt.autotune.ladder import LEAD, Link, Rung
from consensus_opt.autotune.window import EXPOSED_STEPS, Timing, Window

_START_STEPS, _START_WAITING = 9, 45
"""The start has so many steps, or as many as send for the time of that many."""
_ONLY_SENDING = 1.35
"""Set: a step has done little but send if it took at most this multiple of its messages."""
TRIAL_STEPS = EXPOSED_STEPS + 12
_SHORTEST_PAUSE, _LONGEST_PAUSE = 64, 512
"""A watch lasts as long as the job has run, within these steps."""
_PROBES_IN_A_PAUSE = 100
"""It also lasts as long as so many probes, each of which takes dozens of round trips."""
_CHANGED = 1.5
"""Set: a link or a step has changed if it differs by this factor, which noise does not reach."""
_SURPRISE = 1.25
"""Set: steps that exceed their estimate by this factor may have met another link."""
_NOISE = 1.1
"""Set: a job that has gone back to a rung stays there, unless that is now slower by this factor."""
_HOPELESS = 3
"""A trial without any rival ends once a step waits so many times as long as it computes."""
_COPIES_OF_A_CHANGE = 3
"""A change to identical workers averages the weights and up to two moments in fp32."""
_HORIZON = 512
"""The steps over which that cost has to pay."""
_LIFE_OF_A_TRIAL = 4096
"""After so many steps a rung gets another chance."""
_CYCLE, _MEMORY = 256, 8192
"""A slow link counts for half of the time for so many steps, and is forgotten after that many."""
_STEPS_TO_NOTICE = 4
"""In between, it may come back once in the time that has passed, and last for so many steps."""
_OWN_WORK = 0.2
"""Set: quantizing may be this share of a step's computation, until another rung has been timed."""


class Phase(Enum):
    """Whether a job has yet to choose, tries a new rung, or watches the one that it has kept."""

    START = "start"
    TRIAL = "trial"
    WATCH = "watch"


class Seen(NamedTuple):
    """What the ranks have seen up to a survey.

    Attributes:
        timing: That of the window which ends here, if any step was timed.
        elapsed: The seconds since the training began, with all its setup.
        sent: The bytes that a worker is known to have sent in them.
        is_examining: Whether it is still open if the optimizer may take local steps.
    """

    step: int
    timing: Timing | None = None
    elapsed: float = math.inf
    sent: float = 0.0
    is_examining: bool = False


class Trial(NamedTuple):
    """What a rung has achieved, behind which link, and after which step."""

    rung: Rung
    timing: Timing
    link: Link
    step: int


class Climb:
    """What a job has measured, and when it has to look again. Steps count from its creation.

    Attributes:
        link: As the latest probe that differed has found it.
        trials: The latest of each rung, by its name.
        due: The step after which the next survey takes place.
        usual: Steps that clearly take longer than these seconds call for it at once.
    """

    def __init__(self, is_resumed: bool = False) -> None:
        self.phase = Phase.WATCH if is_resumed else Phase.START
        self.link = Link(math.inf)
        self.trials: dict[str, Trial] = {}
        self.due: float = 1
        self.usual = math.inf
        self._probes: list[tuple[int, Link]] = []
        self._probe_seconds = 0.0
        self._settled_at = 0

    # ------------------------------------------------------------------ measurements

    def needs_probe(self, present: Rung, timing: Timing | None) -> bool:
        """Tell whether a survey has to measure the link, given the window that it ends."""
        if not self._probes or self.phase is Phase.WATCH:
            return True
        if timing is None or self.phase is Phase.START:
            return False
        if present.name not in self.trials:
            return timing.seconds > _SURPRISE * present.bound(timing.computed, self.link)
        return timing.seconds > _SURPRISE * self._estimate(present, self.link)

    def note_probe(self, step: int, link: Link, seconds: float) -> None:
        """Take note of a probe, which has taken so many seconds."""
        if not self._probes or _differ(link.bandwidth, self.link.bandwidth):
            self.link = link
        self.link = self.link._replace(latency=link.latency)
        recent = [(at, each) for at, each in self._probes if step - at <= _MEMORY]
        self._probes = [*recent, (step, self.link)]
        self._probe_seconds = seconds

    def _note_trial(self, trial: Trial) -> bool:
        """Tell whether it confirms a rung to which the job has gone back since it last settled.

        If the step itself has changed since then, what other rungs have achieved no longer counts.
        """
        before = self.trials.get(trial.rung.name, trial)
        has_returned = self._settled_at < before.step < trial.step
        if not has_returned and _differ(before.timing.computed, trial.timing.computed):
            self.trials.clear()
        self.trials = {
            name: each
            for name, each in self.trials.items()
            if trial.step - each.step <= _LIFE_OF_A_TRIAL
        }
        self.trials[trial.rung.name] = trial
        is_as_fast = trial.timing.seconds <= _NOISE * before.timing.seconds
        return has_returned and is_as_fast and before.link.bandwidth == trial.link.bandwidth

    # ------------------------------------------------------------------ the next rung

    def calls_for_survey(self, step: int, window: Window) -> bool:
        """Tell from one rank's own window whether a survey should follow the coming step."""
        if step + 1 >= self.due:
            return True
        if math.isfinite(self.usual):
            cost = self._probe_seconds if self.phase is Phase.WATCH else 0.0
            return window.is_slower_than(self.usual, cost)
        timing = window.timing()
        if timing is None:
            return False
        if self.phase is Phase.START:
            return step + 1 >= _start_steps(timing.messages, timing.computed)
        return timing.waited > _HOPELESS * timing.computed

    def advance(self, rungs: Sequence[Rung], present: Rung, seen: Seen) -> Rung | None:
        """Return the rung with which to go on after a survey, or None if the start goes on."""
        step, timing = seen.step, seen.timing
        if self.phase is Phase.START and step < _START_STEPS:
            sending = present.sending(self.link)
            in_first_step = max(sending, seen.sent / self.link.bandwidth)
            if timing is None and _is_far(seen, in_first_step) and rungs[-1].streams:
                single = {rung: rung.size for rung in rungs if rung.method.round_trip == 1}
                return self._try(step, rungs, ladder.safest(single))
            self.due = step + 1
            if timing is not None:
                self.due = _start_steps(max(timing.messages, sending), timing.computed)
            if step < self.due or seen.is_examining:
                return None
        if timing is None or self.phase is Phase.WATCH:
            return self._try(step, rungs, self._choose(step, rungs, present))
        stays = self._note_trial(Trial(present, timing, self.link, step)) and present in rungs
        chosen = present if stays else self._choose(step, rungs, present)
        if chosen != present:
            return self._try(step, rungs, chosen)
        self._watch(step, timing)
        return present

    def advance_untimed(self, rungs: Sequence[Rung], seen: Seen, link: Link) -> Rung | None:
        """Do the same by arithmetic alone, given the link of a job whose steps take a second."""
        if self.phase is Phase.START:
            self.due = _start_steps(rungs[1].sending(link), computed=1.0)
            if seen.step < self.due or (seen.is_examining and seen.step < _START_STEPS):
                return None
        self.phase = Phase.WATCH
        self.due = math.inf
        return ladder.by_bounds(rungs, 1.0, link)

    def _try(self, step: int, rungs: Sequence[Rung], chosen: Rung) -> Rung:
        """A trial ends early if its steps are clearly slower than those of an earlier one."""
        others = [rung for rung in rungs if rung != chosen and rung.name in self.trials]
        self.phase = Phase.TRIAL
        self.due = step + TRIAL_STEPS
        self.usual = min((self._estimate(rung, self.link) for rung in others), default=math.inf)
        return chosen

    def _watch(self, step: int, timing: Timing) -> None:
        pause = min(max(step, _SHORTEST_PAUSE), _LONGEST_PAUSE)
        for_probes = _PROBES_IN_A_PAUSE * self._probe_seconds / timing.seconds
        self.phase = Phase.WATCH
        self.due = step + math.ceil(max(pause, min(for_probes, _LIFE_OF_A_TRIAL)))
        self.usual = timing.seconds
        self._settled_at = step

    def _choose(self, step: int, rungs: Sequence[Rung], present: Rung) -> Rung:
        """A job climbs to more bytes only if that also pays on a link that comes and goes."""
        if not self.trials:
            return _nearest(rungs, present)

        def cost(rung: Rung, link: Link) -> float:
            joins_workers = present.streams and not rung.streams
            change = _COPIES_OF_A_CHANGE * rungs[0].sending(self.link) if joins_workers else 0.0
            return self._estimate(rung, link) + change / _HORIZON

        def over_cycle(rung: Rung, earlier: Link, age: int) -> float:
            share = 1 / 2 if age <= _CYCLE else _STEPS_TO_NOTICE / age
            return (1 - share) * cost(rung, self.link) + share * cost(rung, earlier)

        def may_take(rung: Rung) -> bool:
            if present not in rungs or rungs.index(rung) >= rungs.index(present):
                return True
            return all(
                over_cycle(rung, link, step - at) <= LEAD * over_cycle(present, link, step - at)
                for at, link in self._probes
            )

        return ladder.safest({rung: cost(rung, self.link) for rung in rungs if may_take(rung)})

    def _estimate(self, rung: Rung, link: Link) -> float:
        """Return the seconds of a rung's step: as measured, or else the best that it can be."""
        trial = self.trials.get(rung.name)
        if trial is None or trial.rung.method != rung.method:
            return rung.bound(self._best_case(rung), link)
        if link.bandwidth == trial.link.bandwidth:
            return trial.timing.seconds
        saved = trial.timing.messages * max(0.0, 1 - trial.link.bandwidth / link.bandwidth)
        return max(trial.timing.seconds - saved, rung.bound(trial.timing.computed, link))

    def _best_case(self, rung: Rung) -> float:
        """Return the shortest step that the trials of other rungs let us hope for.

        A rung that streams fewer bytes than another can save only the other's waiting for those.
        """
        trials = self.trials.values()
        if self.trials.keys() <= {ladder.QUANTIZED, ladder.FRUGAL}:
            return (1 - _OWN_WORK) * min(one.timing.seconds - one.timing.waited for one in trials)
        above = [each for each in trials if each.rung.streams and each.rung.size >= rung.size]
        hopes = []
        for trial in above if rung.streams and above else trials:
            saved = trial.timing.waited
            if trial.rung.streams and trial.rung.name != ladder.STREAMING and trial in above:
                saved = min(saved, trial.rung.sending(trial.link) - rung.sending(trial.link))
            hopes.append(trial.timing.seconds - max(0.0, saved))
        return min(hopes)


def _is_far(seen: Seen, sending: float) -> bool:
    """Tell whether the first step has done little but send, for so many seconds.

    Then no second one is worth its time, and the lowest rung is the cheapest on which to time one.
    """
    is_only_sending = sending / _ONLY_SENDING <= seen.elapsed <= _ONLY_SENDING * sending
    return seen.step == 1 and is_only_sending and not seen.is_examining


def _start_steps(messages: float, computed: float) -> int:
    """Return the length of the start, given the seconds of a step's messages and computation."""
    affordable = _START_WAITING * computed / messages if messages else math.inf
    return max(1, math.floor(min(affordable, _START_STEPS)))


def _nearest(rungs: Sequence[Rung], present: Rung) -> Rung:
    """Without any times, keep the present rung, or else take the first after the exact one."""
    if present in rungs:
        return present
    return next((rung for rung in rungs if rung.streams and present.streams), rungs[1])


def _differ(one: float, other: float) -> bool:
    return max(one, other) > _CHANGED * min(one, other)
