"""When a round starts and when it lands, step by step."""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.profiler import record_function

from consensus_opt.rounds import control_variates
from consensus_opt.rounds.handshake import Agreement, Call
from consensus_opt.rounds.history import History
from consensus_opt.rounds.kept import Kept, OuterStep
from consensus_opt.rounds.optimizer_state import averaged_state, common_state
from consensus_opt.rounds.round import Round
from consensus_opt.rounds.telemetry import Sink, tell
from consensus_opt.rounds.workers import Workers, distinct

VERSION = 8


class Rounds:
    """Counts steps, and makes a round when one is due.

    Attributes:
        sinks: Called with a record after each round.
        rounds: Rounds so far.
        bytes_sent: Payload that this process sent in all rounds.
        history: What workers remember from round to round.
        added: Parameters that are to have rank 0's values in the next round.
        period: The step of the last round, and the learning rate: that on which the ranks agreed
            there, and this rank's. Empty where that is not known.
    """

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self.sinks: tuple[Sink, ...] = ()
        self.rounds = self.bytes_sent = 0
        self.history, self.added = History(workers), list[Tensor]()
        self.period: list[float] = []
        self._begun = False
        self._variates: list[dict[str, Any]] = []
        self._pending: Round | None = None
        self._again: dict[str, Any] | None = None

    @torch.no_grad()
    def start(self, everything: Sequence[Tensor]) -> None:
        """Compare the ranks, and give all of them rank 0's values of ``everything``."""
        workers, transport = self._workers, self._workers.transport
        if transport.size == 1:
            return
        with workers.guard.hold():
            tensors = distinct(everything)
            start = {f"start value #{i}": tensor for i, tensor in enumerate(tensors)}
            agreed = workers.handshake(Call.START, start)  # it may move the clock
            if not agreed.together or not self.period:
                self._begin_period(agreed.lr)
            self._spread(tensors)
            if not transport.batch:
                workers.diagnostics.watch(workers.parameters().rows)
            workers.engine.refresh()

    def _spread(self, tensors: Sequence[Tensor]) -> None:
        """Give all ranks rank 0's values."""
        buckets = self._workers.cut(tensors)
        for number in range(len(buckets)):
            values = buckets.read(number)
            self._workers.transport.broadcast(values)
            buckets.write(number, values)
        buckets.store()

    # ------------------------------------------------------------------ timing

    def is_next_due(self) -> bool:
        """Tell whether a round comes with the next step."""
        workers, timing = self._workers, self._workers.method.timing
        if not self.period:
            self._begin_period(workers.engine.lr())
        began, lr, own = self.period
        if timing.uses_lr and (now := workers.engine.lr()) > own:
            # In a warm-up the rate rises, and the round comes sooner; ranks agree on how much.
            lr = now * (lr / own) if own else now
            self.period = [began, lr, now]
        due = timing.next_round(int(began), lr, workers.total_steps)
        return workers.clock + 1 >= due and workers.transport.size > 1

    def _begin_period(self, lr: float) -> None:
        """Begin a period at this step."""
        self.period = [self._workers.clock, lr, self._workers.engine.lr()]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def before_step(self) -> None:
        """Let a round land that is due to, and make one that comes before the local step."""
        workers = self._workers
        self._begin()
        if self._again is not None:  # it was on its way when a checkpoint was written
            since = self.history.measured()
            self.history.go_on(self._again)
            self._run(self._again["clock"], travels=True)
            self.history.go_on(since)
        if self._pending is not None and workers.clock + 1 >= self._pending.lands:
            self.arrive()
        if workers.method.mix_first:
            workers.mark_moved()
            self._count_step()

    def _begin(self) -> None:
        """Keep where the workers start from: a model may be loaded until the first step."""
        if self._begun:
            return
        method = self._workers.method
        method.control.validate(self._workers.total_steps)
        self._begun = True
        if method.keeps and self._workers.transport.size > 1:
            x = self._workers.parameters()
            x.load()
            for name in method.keeps:
                self.history.kept.get(name, x)

    def begin_anew(self) -> None:
        """Take note that the parameters come from elsewhere, without what belongs to them."""
        self.forget()
        self.history.kept, self.history.outer, self.history.compressions = Kept(), OuterStep(), []
        control_variates.forget(self._workers.engine.state)
        self._begun = False

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def after_step(self) -> None:
        """Make a round that comes after the local step, or let that of the next one start."""
        workers = self._workers
        workers.mark_moved()
        if not workers.method.mix_first:
            self._count_step()
        elif workers.method.overlap and workers.join is None and self.is_next_due():
            self._run(workers.clock + 1, travels=True)

    def _count_step(self) -> None:
        workers, due = self._workers, self.is_next_due()
        workers.clock += 1
        if due:
            self._run(workers.clock, travels=workers.method.delay > 0 and workers.join is None)

    # ------------------------------------------------------------------ rounds

    def _run(self, clock: int, travels: bool) -> None:
        """Make the round of step ``clock``, or only launch it."""
        self.arrive()
        workers = self._workers
        now, workers.clock = workers.clock, clock
        try:
            with record_function("consensus_opt::round"):
                with workers.guard.hold():
                    state = self._state()
                    self._launch(workers.open_round(state), state, travels)
                if not travels:
                    self.arrive()
        finally:
            workers.clock += now - clock

    def answer(self) -> Call:
        """Answer, without data, the next call of workers that have some; return which it was."""
        self._begin()
        state = self._state()
        agreed = self._workers.handshake(Call.ENDED, state=state)
        if agreed.call is Call.STEP:
            self._launch(agreed, state)
        return agreed.call

    @torch.no_grad()
    def _launch(self, agreed: Agreement, state: list[list[Tensor]], travels: bool = False) -> None:
        """Launch a round, which lands when it is to :meth:`arrive`."""
        workers, again, self._again = self._workers, self._again, None
        if not agreed.alike:
            state = common_state(state, workers.transport)
            self.history.compressions = []
        if self.added:
            self._spread(distinct(self.added))
            self.added = []
        if workers.method.state == "control_variates":
            held, anew = workers.engine.state, "peak lr" not in workers.memory
            self._variates = control_variates.launch(workers.trained(), held, anew)
        made = Round(workers, self.history, agreed.lr, list(chain(*state)), travels, again)
        made.launch()
        self._begin_period(agreed.lr)
        self._pending = made

    def _state(self) -> list[list[Tensor]]:
        """Return the optimizer state that travels along, for each parameter."""
        workers = self._workers
        if workers.method.state == "control_variates":
            return control_variates.to_send(workers.trained(), workers.engine.state)
        if workers.method.state != "average":
            return []
        return averaged_state(workers.engine.state, workers.trained())

    # ------------------------------------------------------------------ rounds on their way

    def arrive(self) -> None:
        """Let the round that is on its way land now, and tell of it; a collective call."""
        pending, self._pending = self._pending, None
        if pending is not None:
            pending.check_unchanged()
            begun = time.perf_counter()
            # An evaluation may call this in inference mode, and what is made here is written later.
            with torch.inference_mode(False), torch.no_grad(), self._workers.guard.hold():
                pending.waited += time.perf_counter() - begun
                pending.land()
                control_variates.renew(self._variates)
            self.rounds += 1
            record = pending.record(self.rounds)
            self.bytes_sent += record.bytes_sent
            for sink in self.sinks:
                tell(sink, record)

    def before_mean(self) -> None:
        """Let a round land that belongs to a step that was taken already; a collective call."""
        if self._workers.method.delay:
            self.arrive()

    def after_mean(self) -> None:
        """Take note that the parameters have their values again, after ``averaged()``."""
        if self._pending is not None:
            self._pending.accept()

    def forget(self) -> None:
        """Forget the last round, and one that is on its way: all workers are elsewhere now."""
        self.history.drift.rows = None
        self._pending = self._again = None

    # ------------------------------------------------------------------ state

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed run needs, as tensors and plain types (contract C8)."""
        workers = self._workers
        history = self.history.state_dict()
        travelling = self._again if self._pending is None else self._pending.start
        if travelling is None:
            history["kept"].pop("snapshot", None)
        else:  # which changes it at any time
            history["compressed"] = travelling["compressed"]
        return {
            "version": VERSION,
            "clock": workers.clock,
            "rounds": self.rounds,
            "exchanges": workers.exchanges,
            "period": self.period,
            "workers": workers.size,
            "worker": workers.rank,
            "memory": dict(workers.memory),
            "moved": sorted(workers.moved),
            "travelling": travelling,
            "history": history,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a saved state; another timing goes on from the last round.

        With another number of workers the phase of a topology and what the control remembers start
        anew.

        Raises:
            ValueError: If another release wrote the state.
        """
        if state["version"] != VERSION:
            raise ValueError(
                f"the checkpoint has consensus state of version {state['version']}, and this "
                f"release reads version {VERSION}; install the release that wrote it"
            )
        workers = self._workers
        if state["clock"] != workers.clock:  # parameters come from elsewhere
            workers.diagnostics.stop()
        workers.in_step = False
        self.forget()
        self._begun = False
        again, same = state["travelling"], workers.size in (None, state["workers"])
        self.history.load_state_dict(state["history"], same)
        workers.clock, workers.moved = state["clock"], set(state["moved"])
        workers.exchanges, workers.memory = 0, {}
        if not same:
            control_variates.forget(workers.engine.state)
        else:
            workers.size, workers.exchanges = state["workers"], state["exchanges"]
            workers.memory = dict((again or state)["memory"])
            self._again = again
            if workers.rank is None:
                workers.rank = state["worker"]
            elif workers.rank != state["worker"] and workers.method.remembers_others:
                workers.exchanges = 0  # the handshake tells all ranks, and they begin anew
        self.rounds, self.period = state["rounds"], state["period"]
