"""A collective call counts on all members or on none: the vote, and the rendezvous after a failure.

A member votes when it has the result of a call, and *commits* if it receives all votes. Otherwise
it asks for a new roster, and so does every other member at its next call. The roster says whether
any member has committed: then all have the result, and keep it. Otherwise all undo the call.
After the loop, a member that has committed may never make another call. So there the others commit
as soon as they see its record, and leave the new roster to their own next call.

A node that fails the check between ranks leaves the job, and the others recover as from its death.
The first rank of a node decides for all its ranks, so that they never diverge.
"""

import atexit
import json
import os
import secrets
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import torch

from consensus_opt.elastic import schema
from consensus_opt.elastic.membership import Membership, Watched
from consensus_opt.elastic.roster import Progress, Record, Roster, View, Wish
from consensus_opt.elastic.store import Address
from consensus_opt.elastic.transport import MemberTransport
from consensus_opt.elastic.waiter import Interrupted
from consensus_opt.errors import NotFiniteError, PeerError, RankMismatchError
from consensus_opt.log import LOG
from consensus_opt.transports.hierarchical import HierarchicalTransport
from consensus_opt.transports.raise_on_all_ranks import gather_json, gather_numbers
from consensus_opt.transports.transport import SoloTransport, Transport
from consensus_opt.worker.handshake import fingerprint

_ATTEMPTS = 5
"""Failures in a row among the same living nodes, after which the network counts as broken."""
_SAVE = "This node's state is intact: catch PeerError, and checkpoint.save() writes it"


class Job:
    """This node's part in an elastic job; it is no member until ``rendezvous("join")``.

    Args:
        local: Reaches the ranks of this node, whatever happens to other nodes.
        timeout: Seconds to wait for the store, or for a member that is alive.
        explain: Rewords the error of a check between ranks that this node has failed.

    Attributes:
        roster: The members; None while this node is not one of them.
        transport: Reaches the members, or else this node alone.
        error: Why this node has left permanently; callers raise it once their state is consistent.
    """

    def __init__(
        self,
        address: Address,
        local: Transport,
        timeout: float,
        explain: Callable[[Exception], Exception],
    ) -> None:
        self.address, self.local, self._timeout, self._explain = address, local, timeout, explain
        solo = SoloTransport()
        self._alone = HierarchicalTransport(local, solo) if local.size > 1 else solo
        self.transport: Transport = self._alone
        self.roster: Roster | None = None
        self.error: Exception | None = None
        self.name = self.share(f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(2)}")
        self._levels: list[MemberTransport] = []
        self._early_votes: list[bool | None] = []
        self._run, self._failures, self._deadline = "", 0, 0.0

    def open(self, description: dict[str, str], clock: int, device: torch.device) -> None:
        """Begin to send heartbeats."""
        record = Record(fingerprint(json.dumps(description, sort_keys=True)), clock)
        name, self._device = None if self.local.rank else self.name, device
        self.membership = Membership(self.address, name, record, description, self._timeout)
        atexit.register(self._leave, os.getpid())

    @property
    def progress(self) -> Progress:
        return self.membership.record.progress

    def note(self, **fields: Any) -> None:
        self.membership.report(progress=self.progress._replace(**fields))

    # ------------------------------------------------------------------ a collective call

    def attempt(self, call: Callable[[], object], only_launches: bool = False) -> bool:
        """Run a collective call; tell whether it has completed on all ranks of this node."""
        self._enter(2 * self.progress.commits + (1 if only_launches else 2))
        try:
            call()
        except KeyboardInterrupt, SystemExit:
            self._close()  # before the caller rolls back tensors that messages still write to
            raise
        except PeerError as error:  # after such an exit from the loop, the guard refuses calls
            if not (isinstance(error, Interrupted) or self.membership.record.has_stopped):
                raise
            return self._is_complete(False)
        except (RankMismatchError, NotFiniteError) as error:
            if not error.ranks:
                raise
            self._take_vote()  # a barrier: all ranks have this error before connections close
            return self._is_complete(False, error if self.transport.rank in error.ranks else None)
        return self._is_complete(True)

    def _enter(self, order: int) -> None:
        """Report the position in the loop; after a ``break``, wait until the others are there."""
        membership, deadline = self.membership, time.monotonic() + self._timeout
        position = membership.record.position
        if not membership.record.has_stopped:
            membership.report(position=(position[0], order))
            return
        while not self._levels[-1].failure:
            if (view := membership.view) and view.has_stopped_at(position):
                return
            if time.monotonic() > deadline:
                _abandon(self._levels)
            time.sleep(0.01)

    def _is_complete(self, here: bool, own_fault: Exception | None = None) -> bool:
        """Agree among the ranks of this node whether a call has completed, and whether to leave."""
        if not here:
            _abandon(self._levels)  # the other ranks may still wait for this one
        flags: list[float] = [here, own_fault is not None]
        if self.local.size > 1:
            flags = gather_numbers(self.local, flags).all(0).tolist()
        is_complete, leaves = flags
        if leaves and own_fault is not None:
            self.error = self._explain(own_fault)
            self.membership.leave()
        return bool(is_complete)

    def commit(self, is_complete: bool) -> bool:
        """Tell whether the attempted call counts; every member gets the same answer."""
        commits = self.progress.commits + 1
        has_newcomers = self.share(self._take_vote() if is_complete else None)
        if has_newcomers is not None:
            self.membership.report(progress=Progress(commits, has_newcomers))
            self._failures = 0
            return True
        _abandon(self._levels)
        self.rendezvous("repair")
        return self.roster is not None and self.progress.commits == commits

    def vote_early(self) -> None:
        """Vote in the thread of a background round, so that ``commit`` waits for no other node."""
        self._early_votes.append(self._vote())

    def _take_vote(self) -> bool | None:
        return self._early_votes.pop() if self._early_votes else self._vote()

    def _vote(self) -> bool | None:
        """Return whether a member has seen a newcomer; None unless all ranks' votes arrive."""
        view = self.membership.view
        has_newcomers = bool(view and view.asking("join"))
        if self.local.rank or self.membership.is_confirmed():
            with suppress(Interrupted):
                for level in self._levels:
                    has_newcomers = bool(gather_numbers(level, [has_newcomers]).any())
                return has_newcomers
        _abandon(self._levels)
        return None

    def share(self, value: Any) -> Any:
        """Return the value of this node's first rank."""
        return value if self.local.size == 1 else gather_json(self.local, value)[0]

    # ------------------------------------------------------------------ a rendezvous

    def rendezvous(self, wish: Wish) -> Roster | None:
        """Wait for the next roster, and connect its members; None if this node is not in it."""
        self.membership.ask(wish)
        self._deadline, self._early_votes = time.monotonic() + self._timeout, []
        while not (answer := self.share(None if self.local.rank else self._answer())):
            pass
        self._close()
        (kind, content), before = answer, self.roster
        if kind == "committed":
            self.membership.postpone()
            self.membership.report(progress=Progress(self.progress.commits + 1))
            return before
        self.roster, self.transport = None, self._alone
        if kind == "roster":
            roster = schema.parse(Roster, content.encode())
            self._log_changes(before, roster)
            self._connect(roster)
        elif kind == "left out":
            self.log(content)
        elif kind == "left":
            self.log("this node has left the job, and the others go on")
            self.membership.leave()
        else:
            self.give_up((RankMismatchError if kind == "mismatch" else PeerError)(content))
        return self.roster

    def give_up(self, error: Exception) -> None:
        """Leave the job permanently, and tell the others."""
        self.roster, self.transport, self.error = None, self._alone, error
        self._leave(os.getpid())

    def _answer(self) -> tuple[str, Any] | None:
        """Wait for one heartbeat; return the kind of answer and its content, if there is one."""
        membership, where = self.membership, f"the job at {self.address}"
        if membership.record.has_left:
            return "left", None
        membership.changed.wait(0.5)
        membership.changed.clear()
        if (refusal := membership.refusal) and not self._run:
            return "error", refusal
        if view := membership.view:
            roster = view.roster
            if self._run not in ("", roster.run):
                return "error", f"another job has taken the store at {self.address}. {_SAVE}"
            if roster.fingerprint != membership.record.fingerprint:
                return "mismatch", _mismatch(where, membership)
            is_listed = roster.members.get(self.name) == membership.record.ticket
            if is_listed or (self.roster and self.roster.key != roster.key):
                answer = ("roster", json.dumps(roster)) if is_listed else self._left_out(view)
                return self._count_failure(view.records.keys() - view.silent) or answer
            if self.roster and view.has_committed_after_loop(membership.record):
                return "committed", None
            if not self.roster and view.has_ended():
                return "error", f"{where} has ended; for a new job start consensus-opt store again"
            if view.holders():
                self._deadline = time.monotonic() + self._timeout
        if time.monotonic() > self._deadline:
            return "error", f"{self._stalled()}, or set a longer timeout=. {_SAVE}"
        return None

    def _left_out(self, view: View) -> tuple[str, str]:
        loaded = max((view.records[name].clock for name in view.present()), default=0)
        own = self.membership.record
        if own.wish == "admit" and loaded > own.position[0]:
            return "left out", f"a node has loaded step {loaded}, and the job goes on from there"
        return "left out", "the others have gone on without this node"

    def _count_failure(self, living: set[str]) -> tuple[str, str] | None:
        """Give up where calls fail again and again, although all members reach the store."""
        if self.roster and self.membership.record.wish == "repair":
            self._failures = self._failures + 1 if living >= self.roster.members.keys() else 0
        if self._failures < _ATTEMPTS:
            return None
        return "error", (
            f"the nodes reach the store at {self.address} and not each other "
            f"({self._levels[-1].failure}); give all the same address of the store, open the "
            f"firewall between them, or name their network in GLOO_SOCKET_IFNAME. {_SAVE}"
        )

    def _stalled(self) -> str:
        store = f"the store at {self.address} within {self._timeout:g} s"
        if refusal := self.membership.refusal:
            return refusal
        if not self.membership.has_store:
            return f"there was no answer from {store}; start consensus-opt store {self.address}"
        if self.membership.view or self._run:
            return (
                f"too few nodes that have the job's state came to {store}; start the store and "
                "all nodes again from the last checkpoint"
            )
        return f"fewer than {self.membership.settings.nodes} nodes came to {store}; start more"

    def _connect(self, roster: Roster) -> None:
        """Make the transport of a roster. If that fails, the next call fails and repairs it."""
        rank, local = list(roster.members).index(self.name), self.local
        across = MemberTransport(rank, len(roster.members), self._timeout)
        levels = {f"across {local.rank}": across}
        if local.size > 1:
            inside = MemberTransport(local.rank, local.size, self._timeout)
            levels = {f"inside {rank}": inside} | levels
        self.roster, self._run, self.transport = roster, roster.run, across
        own = self._levels = list(levels.values())
        alarm = partial(_abandon, self._levels)
        self.membership.watch(Watched(roster, alarm, lambda: any(t.failure for t in own)))
        try:
            for name, level in levels.items():
                level.connect(self.address, f"{roster.key}/{name}", self._device)
            if local.size > 1:
                self.transport = HierarchicalTransport(*self._levels)
        except Interrupted:
            _abandon(self._levels)

    def _log_changes(self, before: Roster | None, roster: Roster) -> None:
        now = f"nodes now: {len(roster.members)}"
        if before is None:
            self.log(f"this node joins as {self.name}; {now}")
            return
        for name in before.members.keys() - roster.members.keys():
            self.log(f"{name} left; {now}")
        for name in roster.joining or ():
            self.log(f"{name} joins; {now}")

    def log(self, text: str) -> None:
        """Print a line, once for each node."""
        if self.local.rank == 0:
            LOG.warning("consensus_opt: %s", text)

    def _leave(self, pid: int) -> None:
        if os.getpid() == pid:
            self.membership.leave()
            self._close()

    def _close(self) -> None:
        for level in self._levels:
            level.close()


def _abandon(levels: list[MemberTransport]) -> None:
    for level in levels:
        level.abandon()


def _mismatch(where: str, membership: Membership) -> str:
    own, expected = membership.description, membership.expected
    name = next(name for name in expected | own if own.get(name) != expected.get(name))
    how = f"it has '{name}: {own.get(name)}' instead of '{name}: {expected.get(name)}'"
    return (
        f"this node does not belong to {where}: {how}; start the same script with the same "
        "arguments on all nodes, and give each job a store of its own"
    )
