"""``ElasticWorkers``: how ``Rounds`` runs collective calls among members that change.

After a failure, a round in the foreground is undone and repeated among the living, and so is any
other collective call. A round in the background has only mixed copies, and is dropped. Newcomers
are admitted between two steps, so that they begin where the body of the loop begins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import Any

from consensus_opt.elastic import handover, node
from consensus_opt.elastic.job import Job
from consensus_opt.elastic.store import Address
from consensus_opt.elastic.waiter import Interrupted
from consensus_opt.errors import TIMEOUT, PeerError
from consensus_opt.patching import patched
from consensus_opt.rounds.fixed_workers import FixedWorkers, Result, Undo
from consensus_opt.rounds.handshake import Call
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.rounds.state import Period
from consensus_opt.transports.transport import Transport


class _NotCommitted(Exception):
    """The members have decided that the round in the foreground does not count."""


class ElasticWorkers(FixedWorkers):
    """The members of an elastic job, as one node sees them; it is alone until :meth:`loop`."""

    def __init__(self, rounds: Rounds, address: str) -> None:
        rounds.configure(is_elastic=True)
        node.check(rounds.context)
        self._rounds, self._address = rounds, Address.parse(address)
        self._has_entered = self._is_nested = self._has_raised = False

    def find_transport(self, timeout: float | None, replica_size: Any) -> Transport:
        """Connect the ranks of this node; the other nodes are met in the loop."""
        timeout = TIMEOUT if timeout is None else timeout
        local = node.connect_ranks(self._rounds.context, replica_size, timeout)
        self._job = Job(self._address, local, timeout)
        return self._job.transport

    def check(self, what: Transport | Call) -> None:
        if what is Call.ENDED:
            node.refuse("join()", "let a node without data exit")
        elif what is Call.STEP:
            self._raise_error()
            if not self._has_entered:
                node.refuse(
                    "step() outside of steps(), where each node would train alone",
                    "use one ConsensusOptimizer, in 'for step in optimizer.steps(total):'",
                )
        elif not hasattr(self, "_job") or what is not self._job.transport:
            node.refuse(
                f"{what!r}, whose ranks are fixed (as in FSDP, DeepSpeed, Horovod and MPI)",
                "write ConsensusOptimizer(optimizer, method, model=model) under torchrun",
            )

    # ------------------------------------------------------------------ the loop

    def loop(self, optimizer: Any, stop: int, stateful: Sequence[Any]) -> Iterator[int]:
        job, rounds = self._job, self._rounds
        self._enter(optimizer, stop, stateful)
        while True:
            if job.roster is None:
                self._join(optimizer, stateful)
            elif rounds.state.clock >= stop:
                self.atomically(lambda: None)  # a node that was left out learns it here
                if job.roster is not None:
                    job.membership.say(has_ended=True)
                    return
            elif job.progress.has_newcomers:
                self._admit(optimizer, stateful)
            else:
                yield rounds.state.clock

    def _enter(self, optimizer: handover.Optimizer, stop: int, stateful: Sequence[Any]) -> None:
        if self._has_entered:
            node.refuse("a second loop over steps()", "write one loop over all epochs")
        handover.encode(handover.state_of(optimizer, stateful), [])  # it raises now, if ever
        context = self._rounds.context
        description = node.description(context, self._job, stop, stateful)
        device = node.device_of_messages(context, self._job)
        self._job.open(description, self._rounds.state.clock, device)
        self._has_entered = True

    def _join(self, optimizer: handover.Optimizer, stateful: Sequence[Any]) -> None:
        """Wait for a roster with this node, and take worker 0's state."""
        job = self._job
        self._raise_error()
        optimizer.train()
        self._rounds.drop_flight()
        job.meet("join")
        self._follow()
        while job.roster is not None:  # after a failure only the first nodes are still members
            if self._hand_over(optimizer, stateful, is_new=job.transport.rank > 0):
                return

    def _admit(self, optimizer: handover.Optimizer, stateful: Sequence[Any]) -> None:
        """Meet the newcomers, and give them the mean model; if that fails, they ask again."""
        job = self._job
        optimizer.train()  # the body of the loop may have ended in eval()
        self._rounds.apply_flight()
        with optimizer.averaged():
            while job.roster is not None:
                roster = job.meet("admit")
                self._follow()
                if roster is not None and roster.joining is not None:
                    self._hand_over(optimizer, stateful, is_new=False)
                    return

    def _hand_over(
        self, optimizer: handover.Optimizer, stateful: Sequence[Any], is_new: bool
    ) -> bool:
        job, rounds, received = self._job, self._rounds, dict[str, Any]()
        across, own = job.transport.levels()[-1], handover.state_of(optimizer, stateful)
        is_complete = job.attempt(lambda: received.update(handover.broadcast(across, own, is_new)))
        counts = job.commit(is_complete)
        job.note(has_newcomers=False)
        if counts and is_new and "error" in received:
            job.give_up(TypeError(received["error"]))
        elif counts and is_new:
            handover.load(received, optimizer, stateful)
            rounds.after_handover(
                received["order"], received["optimizer"]["consensus"]["exchanges"]
            )
        elif counts:
            rounds.after_handover(rounds.context.order, rounds.state.exchanges)
        if rounds.state.period == Period():
            rounds.begin_period(rounds.state.clock)
        self._follow()
        return counts

    # ------------------------------------------------------------------ a round

    def run_round(self, run: Callable[[], Call], clock: int, background: bool) -> Call:
        job = self._job
        while job.roster is not None and clock != job.roster.progress.in_flight:
            with ExitStack() as failure:
                failure.callback(self._rounds.savepoint())
                counts = self._launch(run, clock) if background else self._complete(run)
                if counts:
                    failure.pop_all()
            self._follow()
            if counts:
                return Call.STEP
        self._rounds.begin_period(clock)
        return Call.STEP

    def _complete(self, run: Callable[[], object]) -> bool:
        """Run a round in the foreground, which ``commit`` votes on; tell whether it counts."""
        try:
            run()
        except Interrupted:
            return self._job.commit(self._job.is_complete(False))
        except _NotCommitted:
            return False
        return True

    def _launch(self, run: Callable[[], object], clock: int) -> bool:
        """Launch a round in the background; the vote comes when it is drained."""
        self._job.note(in_flight=clock)
        if self._job.attempt(run):
            return True
        self._rounds.context.transport.abandon()
        with suppress(Interrupted), self._rounds.context.guard.hold():
            pass  # until the round's thread has ended
        return self._job.commit(False)

    def commit(self, wait: Callable[[], None], background: bool) -> None:
        job = self._job
        if not background:
            if not job.commit(job.attempt(wait)):
                raise _NotCommitted
        elif job.roster is not None and job.progress.in_flight:
            if not job.commit(job.attempt(wait)):
                self._rounds.drop_flight()
            self._follow()

    def applying(self, transport: Transport) -> AbstractContextManager[object]:
        """Let the ranks of this node share the result, whatever has become of other nodes."""
        return patched(transport, inside=self._job.local)

    # ------------------------------------------------------------------ other collective calls

    def atomically(self, call: Callable[[], Result], undo: Undo | None = None) -> Result:
        job, rounds, results = self._job, self._rounds, list[Result]()
        rounds.drain()
        while job.roster is not None and not self._is_nested:
            if undo is not None:
                rounds.free_scratch()  # the mean model needs a copy of its own
            with ExitStack() as failure:
                failure.callback(rounds.configure, order=rounds.context.order)
                if undo is not None:
                    failure.callback(undo())
                self._is_nested = True
                try:
                    counts = job.commit(job.attempt(lambda: results.append(call())))
                finally:
                    self._is_nested = False
                if counts:
                    failure.pop_all()
            self._follow()
            if counts:
                return results[-1]
        if not self._has_raised:  # after that, the user may evaluate and save alone
            self._raise_error()
        return call()

    @property
    def is_left_out(self) -> bool:
        return self._has_entered and self._job.roster is None and self._job.error is None

    # ------------------------------------------------------------------ other members

    def _follow(self) -> None:
        """Go on among the members of the latest roster, or alone."""
        job = self._job
        if job.transport is not self._rounds.context.transport:
            self._rounds.change_workers(job.transport)
        if self.is_left_out and job.membership.record.has_ended:
            job.error = PeerError("the others have ended the job without this node")

    def _raise_error(self) -> None:
        """Raise if this node is outside for good; never inside a step, whose end is due."""
        if self._job.error is not None:
            self._has_raised = True
            raise self._job.error
