"""The thread that talks to the store: it sends heartbeats, proposes rosters, and detects failures.

Without failures, training never waits for the store. No wall clocks are compared: a node is
silent when *this* one has seen the same heartbeat for long enough.
"""

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from consensus_opt.elastic import roster as rules
from consensus_opt.elastic.roster import Record, Roster, View, Wish
from consensus_opt.elastic.schema import Malformed
from consensus_opt.elastic.secret import SecretError
from consensus_opt.elastic.store import Address, Client, Settings
from consensus_opt.elastic.waiter import Interrupted, Waiter
from consensus_opt.log import LOG

_BEATS = 10
"""A node sends at least this many heartbeats in the time after which it would count as dead."""
_LONGEST_PAUSE = 0.5
"""Seconds between heartbeats at most: they also tell who joins and who has left."""
_SHORTEST_PAUSE = 0.03
"""Seconds between heartbeats of a node that waits for a roster."""


class Watched(NamedTuple):
    """The roster that this rank has adopted, and its connections to the members.

    Attributes:
        alarm: Interrupts this rank; it is called when a call among the members cannot complete.
        has_failed: Tells whether this rank has given up its connections.
    """

    roster: Roster
    alarm: Callable[[], None]
    has_failed: Callable[[], bool]


class Membership:
    """What one process knows of the job's nodes.

    Args:
        name: Of this node; None on its other ranks, which send no heartbeats.
        timeout: Seconds for which a rendezvous waits for a member that is alive.

    Attributes:
        view: What the store held at the last heartbeat; None without a store or a roster.
        expected: The description of the job in the store.
        refusal: Why this node could not use the store at the last attempt, although it answered.
        changed: Set after each heartbeat.
    """

    def __init__(
        self,
        address: Address,
        name: str | None,
        record: Record,
        description: dict[str, str],
        timeout: float,
    ) -> None:
        self.address, self.name, self.record, self._timeout = address, name, record, timeout
        self.description = self.expected = description
        self.settings, self.has_store, self.refusal = Settings(), True, ""
        self.view: View | None = None
        self._backup: Roster | None = None
        self._watched: Watched | None = None
        self._ages: dict[str, tuple[int, float]] = {}  # the last beat, and seconds since it came
        self._is_asking, self._asked = False, 0.0  # _asked is the age of the request in seconds
        self._is_postponed = False
        self._beats, self._heard, self._confirmed = 0, 0.0, 0.0
        self._reporting = threading.RLock()  # a finalizer may call stop() at any time
        self._has_warned = False
        self.changed, self._wake = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, name="consensus-opt store", daemon=True)
        self._thread.start()

    def report(self, **fields: Any) -> None:
        """Change fields of the record that the next heartbeats carry; from any thread."""
        with self._reporting:
            self.record = self.record._replace(**fields)

    def stop(self) -> None:
        """Report that the script has left the loop; the node leaves if other members go on."""
        (step, _), done = self.record.position, self.record.progress
        order = 2 * done.commits + bool(done.in_flight)  # not that of a call that has raised
        self.report(has_stopped=True, position=(step, order))
        self._wake.set()

    def ask(self, wish: Wish) -> None:
        """Ask for a new roster, or wait again for the one that was postponed."""
        if not self._is_postponed:
            self.report(wish=wish, ticket=self.record.ticket + 1)
        self._is_postponed = False
        self._is_asking, self._asked = True, 0.0
        self._wake.set()

    def postpone(self) -> None:
        """Stop waiting for a roster. The request stays, because a node may just be answering it."""
        self._is_postponed = True
        self._is_asking = False

    def watch(self, watched: Watched) -> None:
        """Adopt a roster."""
        roster = watched.roster
        self.report(key=roster.key, progress=roster.progress._replace(in_flight=0))
        self._confirmed = time.monotonic()
        self._watched, self._backup, self._is_asking = watched, roster, False
        if self.record.has_left:  # the thread may have ended, and would never interrupt this rank
            watched.alarm()

    def is_confirmed(self) -> bool:
        """Tell whether the store has shown the adopted roster lately."""
        return time.monotonic() - self._confirmed < self.settings.silence

    def leave(self) -> None:
        """Send a last heartbeat, so that nobody waits for this node."""
        self.report(has_left=True)
        self._wake.set()
        self._thread.join(2 * self.settings.silence)

    def _run(self) -> None:
        while not self.record.has_left:
            waiter = Waiter()
            try:
                self._stay_connected(waiter)
            except Interrupted as error:
                if self.has_store and self.name and not self.refusal and not self.record.has_left:
                    LOG.warning(
                        "consensus_opt: waiting for the store at %s (%s)", self.address, error
                    )
                self.view, self.has_store = None, False
                if not self.is_confirmed():
                    self._interrupt()
                time.sleep(self._pause())
            waiter.close("the node has left")
            waiter.thread.join(_SHORTEST_PAUSE)
        self._interrupt()

    def _interrupt(self) -> None:
        if self._watched:
            self._watched.alarm()

    def _connect(self) -> Client:
        """Note a refusal. A member waits on, because its store may yet return to that address."""
        refusal = ""
        try:
            return Client(self.address, self.settings.silence)
        except SecretError as error:
            refusal = f"the store at {self.address} does not admit this node: {error}"
            raise
        except Malformed as error:
            refusal = (
                f"this node cannot use the store at {self.address}: {error}. Install the same "
                "release of consensus-opt for the store and all nodes, and start the store again"
            )
            raise
        finally:
            if refusal and self.name and self._backup and not self.refusal:
                LOG.warning("consensus_opt: %s", refusal)
            self.refusal = refusal

    def _stay_connected(self, waiter: Waiter) -> None:
        def run(call: Callable[..., Any], *arguments: Any) -> Any:
            return waiter.run(partial(call, *arguments), self.settings.silence)

        client = waiter.run(self._connect, self.settings.silence + 30)  # a name server may be slow
        run(client.write, f"description/{self.record.fingerprint}", self.description)
        self._ages, self.has_store = {}, True
        while True:
            self._wake.clear()
            record, watched, begun = self.record, self._watched, time.monotonic()
            self.settings, roster, records = run(self._beat, client, record)
            if record.has_left:
                return
            silent = self._silent(records)
            if roster and roster.fingerprint != record.fingerprint:
                self.expected = run(client.read_description, roster.fingerprint)
            living = {name: each for name, each in records.items() if name not in silent}
            view = View(roster, records, silent) if roster else None
            self._publish(view, watched, begun)
            if watched and run(client.has_any_rank_failed, watched.roster, watched.has_failed()):
                watched.alarm()
            if self.name and record.has_stopped and view and view.has_passed(record.position):
                self.report(has_left=True)
                continue
            if self.name:
                run(client.update_names, self.name, silent - {*(roster.members if roster else ())})
                if proposal := self._propose(living):
                    run(client.replace, "roster", proposal)
                    continue
            self._wake.wait(_SHORTEST_PAUSE if self._is_asking else self._pause())

    def _pause(self) -> float:
        return min(self.settings.silence / _BEATS, _LONGEST_PAUSE)

    def _beat(self, client: Client, record: Record) -> tuple[Any, ...]:
        if self.name:
            self._beats += 1
            backup = None if self.view else self._backup
            client.write(f"record/{self.name}", record._replace(beat=self._beats, backup=backup))
        return client.read_all()

    def _silent(self, records: dict[str, Record]) -> set[str]:
        """Age the heartbeats, but not by time in which this process or the store was paused."""
        now, silence, ages = time.monotonic(), self.settings.silence, {}
        passed, self._heard = min(now - self._heard, 2 * silence / _BEATS), now
        for name, record in records.items():
            beat, age = self._ages.get(name, (None, 0.0))
            ages[name] = record.beat, age + passed if beat == record.beat else 0.0
        self._ages = ages
        self._asked += passed
        return {name for name, (_, age) in ages.items() if age > silence or records[name].has_left}

    def _publish(self, view: View | None, watched: Watched | None, begun: float) -> None:
        """Publish a view, and check against it the roster that was adopted before it was read."""
        if view and self._backup and view.roster.run == self._backup.run:
            self._backup = view.roster
        if watched:
            if view and view.roster.key == watched.roster.key and view.is_intact():
                self._confirmed = begun
            elif view or not self.is_confirmed():
                watched.alarm()
        self.view = view
        self.changed.set()

    def _propose(self, living: dict[str, Record]) -> Roster | None:
        if view := self.view:
            if self.name in view.asking("join") and not view.holders() and not view.has_ended():
                self._warn_of_dead_job()
                return rules.restarted(view, self.settings.nodes)
            is_asking = self._is_asking and self.name in view.asking("admit", "repair")
            return rules.following(view, self._asked > self._timeout) if is_asking else None
        if self._backup:
            return rules.restored(living, self.settings.is_settled)
        return rules.first(living, self.settings.nodes) if self.settings.is_settled else None

    def _warn_of_dead_job(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            LOG.warning(
                "consensus_opt: all nodes of the job at %s are gone; it resumes when %d wait and "
                "one has loaded a checkpoint; to train from the start, restart consensus-opt store",
                self.address,
                self.settings.nodes,
            )
