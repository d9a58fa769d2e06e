"""``ElasticCollectives``: how ``Rounds`` runs collective calls among members that change.

After a failure, a round in the foreground is undone and repeated among the survivors, and so is
any other collective call. A round in the background has only averaged copies, and is dropped.
Newcomers are admitted between two steps, so that they begin where the body of the loop begins.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from consensus_opt.elastic import description, handover, node, transfer
from consensus_opt.elastic.chain import Chain
from consensus_opt.elastic.job import Job
from consensus_opt.elastic.store import Address
from consensus_opt.elastic.waiter import Interrupted
from consensus_opt.errors import NotFiniteError, PeerError, RankMismatchError
from consensus_opt.patching import patched
from consensus_opt.rounds.collectives import RoundCollectives
from consensus_opt.rounds.extensions import control_variates
from consensus_opt.rounds.monitoring import risks
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.rounds.state import Period
from consensus_opt.rounds.streaming.writes import Writes
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.collectives import Undo
from consensus_opt.worker.handshake import Call


class _NotCommitted(Exception):
    """The members have decided that the round in the foreground does not count."""


class ElasticCollectives(RoundCollectives):
    """The members of an elastic job, as one node sees them; it is alone until :meth:`loop`."""

    def __init__(self, rounds: Rounds, address: str) -> None:
        rounds.configure(is_elastic=True)
        node.check(rounds.context)
        self._rounds = rounds
        self._address = Address.parse(address)
        self._settings = description.initial_settings(rounds.context)
        self._has_entered = self._is_nested = self._has_raised = False

    def find_transport(self, timeout: float | None, replica_size: Any) -> Transport:
        """Connect the ranks of this node; the other nodes are connected in the loop."""
        timeout = node.default_timeout() if timeout is None else timeout
        local = node.connect_ranks(self._rounds.context, replica_size, timeout)
        self._job = Job(self._address, local, timeout, self._explain)
        return self._job.transport

    def check(self, what: Transport | Call) -> None:
        if what is Call.ENDED:
            node.refuse("join()", "let a node without data exit")
        elif what is Call.SET_METHOD:
            node.refuse(
                "a change of the method, which a node that joins later would not know",
                "start all nodes again with the other method, or start a job of fixed size",
            )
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
        job = self._job
        rounds = self._rounds
        self._enter(optimizer, stop, stateful)
        while True:
            job.membership.report(position=(rounds.state.clock, 2 * job.progress.commits))
            if job.roster is None:
                self._join(optimizer, stateful)
            elif rounds.state.clock >= stop:
                self._barrier(optimizer)  # a node that was left out learns it here
                if job.roster is not None:
                    job.membership.report(has_ended=True)
                    return
            elif job.progress.has_newcomers:
                self._admit(optimizer, stateful)
            else:
                try:
                    yield rounds.state.clock
                except GeneratorExit:  # by break, return or an exception; it must not block
                    job.membership.stop()
                    raise

    def _barrier(self, optimizer: Any) -> None:
        """Check that no member is still in the body of the loop, in another collective call."""
        self.atomically(lambda: optimizer.workers.handshake(Call.LOOP))

    def _enter(self, optimizer: Any, stop: int, stateful: Sequence[Any]) -> None:
        if self._has_entered:
            node.refuse("a second loop over steps()", "write one loop over all epochs")
        # A state that cannot be sent raises now, and not when a node joins.
        self._most_bytes = transfer.most_bytes(handover.state_of(optimizer, stateful))
        context = self._rounds.context
        described = description.of_node(context, self._job, stop, stateful, self._settings)
        device = node.device_of_messages(context, self._job)
        self._job.open(described, self._rounds.state.clock, device)
        self._has_entered = True

    def _join(self, optimizer: Any, stateful: Sequence[Any]) -> None:
        """Wait for a roster with this node, and take worker 0's state."""
        job = self._job
        self._raise_error()
        optimizer.train()
        self._rounds.drop_pending()
        job.rendezvous("join")
        self._follow()
        while job.roster is not None:  # after a failure only the first nodes are still members
            if self._hand_over(optimizer, stateful, is_new=job.transport.rank > 0):
                return

    def _admit(self, optimizer: Any, stateful: Sequence[Any]) -> None:
        """Connect the newcomers, and send them the mean model; if that fails, they ask again."""
        job = self._job
        optimizer.train()  # the body of the loop may have ended in eval()
        self._rounds.apply_pending()
        self._barrier(optimizer)
        with ExitStack() as stack:
            stack.enter_context(optimizer.mean_model.exactly())
            with patched(self._rounds.monitor.log, note_mean_model=lambda: None):  # no evaluation
                stack.enter_context(optimizer.averaged())
            while job.roster is not None:
                roster = job.rendezvous("admit")
                self._follow()
                if roster is not None and roster.joining is not None:
                    self._hand_over(optimizer, stateful, is_new=False)
                    return

    def _hand_over(self, optimizer: Any, stateful: Sequence[Any], is_new: bool) -> bool:
        job = self._job
        rounds = self._rounds
        receiver = transfer.Receiver(job.local, self._most_bytes)
        is_complete = self._transfer(optimizer, stateful, receiver)
        if is_new and (refusal := receiver.refusal(is_complete) or self._refusal_if_full()):
            job.give_up(refusal)
        counts = job.roster is not None and job.commit(is_complete)
        job.note(has_newcomers=False)
        if counts and is_new:
            received = receiver.state(node.device_of_state(rounds.context))
            handover.load(received, optimizer, stateful)
            rounds.configure(order=received["order"])
            rounds.assign(exchanges=received["optimizer"]["consensus"]["exchanges"])
        if counts:  # all have worker 0's values
            rounds.checks.to_broadcast = []
            rounds.assign(writes=Writes())
        if rounds.state.period == Period():
            rounds.begin_period(rounds.state.clock)
        self._follow()
        return counts

    def _refusal_if_full(self) -> ValueError | None:
        """Return why this newcomer has to stay out; as a member it would stop the whole job."""
        method = self._rounds.context.method
        if self._job.transport.rank < risks.most_workers(method):
            return None
        reason, remedy = risks.WORDING[risks.Risk.WORKERS]
        return ValueError(
            f"with this node {reason}, so {method.name} would lose accuracy. The job goes on "
            f"without it. For a larger job, {remedy}"
        )

    def _transfer(
        self, optimizer: Any, stateful: Sequence[Any], receiver: transfer.Receiver
    ) -> bool:
        """Send, receive or stand by; tell whether that has completed on all ranks of this node."""
        job, transport = self._job, self._job.transport
        assert job.roster is not None
        joining = job.roster.joining  # None at the start, when all take worker 0's state
        newcomers = transport.size - 1 if joining is None else len(joining)
        if not newcomers:
            return job.attempt(lambda: None)
        if transport.rank == 0:
            state = handover.state_of(optimizer, stateful)
            return job.attempt(lambda: transfer.send(transport, newcomers, state))
        if transport.rank < transport.size - newcomers:
            return job.attempt(Chain(transport, newcomers).stand_by)
        return job.attempt(lambda: receiver.receive(transport, newcomers))

    # ------------------------------------------------------------------ a round

    def run_round(self, run: Callable[[], Call], clock: int, background: bool) -> Call:
        job = self._job
        rounds = self._rounds
        while job.roster is not None and clock != job.roster.progress.in_flight:
            with ExitStack() as failure:
                failure.callback(rounds.configure, order=rounds.context.order)
                failure.callback(setattr, rounds.checks, "to_broadcast", rounds.checks.to_broadcast)
                failure.callback(setattr, rounds, "state", rounds.state)
                failure.callback(rounds.undo_round)
                counts = self._launch(run, clock) if background else self._complete(run)
                if counts:
                    failure.pop_all()
            self._follow()
            if counts:
                return Call.STEP
        rounds.begin_period(clock)
        return Call.STEP

    def _complete(self, run: Callable[[], object]) -> bool:
        """Run a round in the foreground, which ``commit`` votes on; tell whether it counts."""
        try:
            return self._job.attempt(run) or self._job.commit(False)
        except _NotCommitted:
            return False

    def _launch(self, run: Callable[[], object], clock: int) -> bool:
        """Launch a round in the background; it is committed when it is drained."""
        self._job.note(in_flight=clock)
        if self._job.attempt(run, only_launches=True):
            return True
        self._rounds.context.transport.abandon()
        with suppress(Interrupted), self._rounds.context.guard.hold():
            pass  # until the round's thread has ended
        return self._job.commit(False)

    def after_payload(self) -> None:
        self._job.vote_early()

    def commit(self, wait: Callable[[], None], background: bool) -> None:
        job = self._job
        if not background:
            if not job.commit(job.attempt(wait)):
                raise _NotCommitted
        elif job.roster is not None and job.progress.in_flight:
            if not job.commit(job.attempt(wait)):
                self._rounds.drop_pending()
            self._follow()

    def applying(self, transport: Transport) -> AbstractContextManager[object]:
        """Let the ranks of this node share the result, whatever has become of other nodes."""
        return patched(transport, inside=self._job.local)

    # ------------------------------------------------------------------ other collective calls

    def atomically[Result](self, call: Callable[[], Result], undo: Undo | None = None) -> Result:
        job = self._job
        rounds = self._rounds
        results: list[Result] = []
        rounds.drain()
        while job.roster is not None and not self._is_nested:
            if undo is not None:
                rounds.free_scratch()  # the mean model needs a copy of its own
            with ExitStack() as failure:
                failure.callback(rounds.configure, order=rounds.context.order)
                if undo is not None:
                    failure.callback(undo())
                with patched(self, _is_nested=True):
                    counts = job.commit(job.attempt(lambda: results.append(call())))
                if counts:
                    failure.pop_all()
            self._follow()
            if counts:
                return results[-1]
        if not self._has_raised:  # after that, the user may evaluate and save alone
            self._raise_error()
        return call()

    def save_to(self, path: Path, write: Callable[[Path], object]) -> Path:
        return self.atomically(lambda: self._save_to(path, write))

    def _save_to(self, path: Path, write: Callable[[Path], object]) -> Path:
        """After leaving the job, write under this node's name; rename only to a path that is free.

        Members may write the same path at the same time, and must never resume from NaN.
        """
        job = self._job
        if not self._has_entered or job.roster is not None or self.is_left_out:
            write(path)
            return path
        write(own := path.with_name(f"{path.stem}-{job.name}{path.suffix}"))
        if not (job.local.rank or path.exists() or isinstance(job.error, NotFiniteError)):
            with suppress(OSError):  # the members were faster
                own.rename(path)
        if job.share(not own.exists()):
            return path
        job.log(f"this node has left the job, so it has saved to {own} and not to {path.name}")
        return own

    @property
    def is_left_out(self) -> bool:
        if not self._has_entered or self._job.roster is not None:
            return False
        return self._job.error is None and not self._job.membership.record.has_stopped

    # ------------------------------------------------------------------ other members

    def _follow(self) -> None:
        """Continue among the members of the latest roster, or alone."""
        job = self._job
        if job.transport is not self._rounds.context.transport:
            self._change_workers(job.transport)
        if self.is_left_out and job.membership.record.has_ended:
            job.error = PeerError("the others have ended the job without this node")

    def _change_workers(self, transport: Transport) -> None:
        """Reset what refers to the earlier members. A committed round stays in flight, unsaved."""
        rounds = self._rounds
        rounds.end_repeated_round()
        rounds.assign(workers=transport.size, worker=transport.rank)
        rounds.connect(transport)
        rounds.state = replace(rounds.state.reset(), launched=None)
        rounds.checks.deferred = None
        rounds.context.timer.of_workers = {}
        control_variates.reset(rounds.context.engine.state)

    def _explain(self, error: Exception) -> Exception:
        """Return the error of this node alone, for a check between ranks that it has failed."""
        state = self._rounds.state
        ranks = (self._job.transport.rank,)
        if isinstance(error, NotFiniteError):
            return NotFiniteError(
                f"this node has NaN or infinity in its parameters at step {state.clock}, and has "
                "left the job; the others go on without these values. Look at its batches and "
                "devices, lower the learning rate or clip gradients, and start it again",
                ranks,
            )
        return RankMismatchError(
            f"{self._rounds.checks.last_call.value} at step {state.clock} does not match the other "
            "nodes, which go on without this one. Decide on collective calls by the step, by "
            "mean_of(), or by objects passed to steps(), which newcomers receive. In detail: "
            f"{error}",
            ranks=ranks,
        )

    def _raise_error(self) -> None:
        """Raise if this node has left with an error; never in the middle of a step."""
        if self._job.error is not None:
            self._has_raised = True
            raise self._job.error
