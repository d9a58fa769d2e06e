"""Who is a member of the job: pure functions of what the store holds.

Any node may propose the next roster, and the store's ``compare_set`` lets one proposal win. A
roster lists only nodes that have asked for it and will read the answer, so no member can miss one.
"""

import secrets
from collections import Counter
from typing import Literal, NamedTuple

from consensus_opt.elastic.schema import require

Wish = Literal["join", "admit", "repair"]
"""Why a node asks for a roster: it is no member, it is between two steps, or a call failed."""


class Progress(NamedTuple):
    """How far a member is.

    Attributes:
        commits: Collective calls that all members have completed.
        has_newcomers: Whether the last vote said that a node waits to join.
        in_flight: The step of the background round that is not committed yet; 0 if there is none.
    """

    commits: int = 0
    has_newcomers: bool = False
    in_flight: int = 0


class Roster(NamedTuple):
    """The members of the job, from one rendezvous to the next.

    Attributes:
        run: Random; the same in all rosters of one training.
        fingerprint: Of the description that all members have.
        number: Counts the rosters of the run, from 0.
        key: Random; tells this roster from any other.
        members: In the order of their ranks, each with the ticket of the request that is answered.
        joining: The members that still need the state; None unless this roster admits nodes.
        progress: Of the member that was furthest.
    """

    run: str
    fingerprint: int
    number: int
    key: str
    members: dict[str, int]
    joining: list[str] | None = None
    progress: Progress = Progress()

    def check(self) -> None:
        """Raise ``Malformed`` unless worker 0 has the state, and newcomers have the last ranks."""
        members, joining = list(self.members), self.joining or []
        require(members, "the field members", self.members, "at least one node")
        is_last = len(joining) < len(members) and joining == members[len(members) - len(joining) :]
        require(is_last, "the field joining", joining, "the last members, and not all of them")


class Record(NamedTuple):
    """What a node reports with each heartbeat.

    Attributes:
        fingerprint: Of its description.
        clock: The step that it had loaded at its start.
        beat: Counts heartbeats.
        ticket: Counts its requests for a roster.
        wish: That of its last request.
        key: Of the last roster that it was in.
        backup: The last roster that it saw, while the store has none.
        position: The step of its loop, and the last call that it has entered: twice the
            earlier commits, plus 1 to launch a background round, or plus 2 to wait for a result.
        has_stopped: Whether the script has left the loop early, at that position.
        has_ended: Whether its loop has reached the last step.
        has_left: Whether this is its last heartbeat.
    """

    fingerprint: int
    clock: int
    beat: int = 0
    ticket: int = 0
    wish: Wish = "join"
    key: str = ""
    backup: Roster | None = None
    progress: Progress = Progress()
    position: tuple[int, int] = (0, 0)
    has_stopped: bool = False
    has_ended: bool = False
    has_left: bool = False


class View(NamedTuple):
    """A roster, the records of all nodes, and the names of those that have gone silent."""

    roster: Roster
    records: dict[str, Record]
    silent: set[str]

    def asking(self, *wishes: Wish) -> list[str]:
        """Return the living nodes with a request that the roster does not answer."""
        return [
            name
            for name, record in self.records.items()
            if record.ticket > self.roster.members.get(name, 0)
            and (record.wish == "join" or record.key == self.roster.key)
            and record.wish in wishes
            and record.fingerprint == self.roster.fingerprint
            and name not in self.silent
        ]

    def present(self) -> list[str]:
        """Return the members that are alive, and are not asking to join again."""
        absent = {*self.silent, *self.asking("join")}
        return [name for name in self.roster.members if name in self.records.keys() - absent]

    def holders(self) -> list[str]:
        """Return the present members that have the state of training."""
        is_handed_over = self.progress().commits > self.roster.progress.commits
        return [n for n in self.present() if is_handed_over or n not in (self.roster.joining or ())]

    def progress(self) -> Progress:
        """Return that of the furthest member; a commit counts even if its reporter has died."""
        found = {n: r.progress for n, r in self.records.items() if r.key == self.roster.key}
        waiting = sorted((found[name] for name in self.asking("admit", "repair")), reverse=True)
        return max([*waiting, *found.values(), self.roster.progress], key=lambda p: p.commits)

    def is_intact(self) -> bool:
        """Tell whether a collective call of the members can complete."""
        return len(self.present()) == len(self.roster.members) and not self.asking("repair")

    def has_passed(self, position: tuple[int, int]) -> bool:
        """Tell whether a member has gone beyond this position in the loop."""
        return any(self.records[name].position > position for name in self.present())

    def has_stopped_at(self, position: tuple[int, int]) -> bool:
        """Tell whether all members have left the loop at this position, as in early stopping."""
        records = (self.records[name] for name in self.present())
        return all(each.has_stopped and each.position == position for each in records)

    def has_committed_after_loop(self, own: Record) -> bool:
        """Tell whether the loop is over, and a member has committed a call that ``own`` has not."""
        is_over = own.has_stopped or self.has_ended()
        is_behind = own.key == self.roster.key and own.progress.commits < self.progress().commits
        return is_over and is_behind

    def has_ended(self) -> bool:
        """Tell whether a member has taken the last step, or all members have exited."""
        found = [self.records[name] for name in self.roster.members if name in self.records]
        return any(r.has_ended for r in found) or all(r.has_left for r in found)


def first(living: dict[str, Record], nodes: int) -> Roster | None:
    """Return the roster of a new job, once enough nodes wait and none knows a running job.

    The most common description is the job's, and rank 0 is the node with the latest checkpoint.
    """
    waiting = {name: record for name, record in living.items() if record.ticket}
    if len(waiting) < nodes or any(record.key for record in living.values()):
        return None
    ((usual, _),) = Counter(record.fingerprint for record in waiting.values()).most_common(1)
    ordered = sorted(waiting.items(), key=lambda each: -each[1].clock)
    members = {name: record.ticket for name, record in ordered if record.fingerprint == usual}
    return Roster(secrets.token_hex(8), usual, 0, secrets.token_hex(8), members)


def restarted(view: View, nodes: int) -> Roster | None:
    """Return the roster after all members have died, once enough nodes wait, one with a checkpoint.

    Rank 0 is the node that is furthest. A member that was only cut off finds itself left out.
    """
    waiting = {name: view.records[name] for name in view.asking("join")}
    if len(waiting) < nodes or not any(record.clock for record in waiting.values()):
        return None
    ordered = sorted(waiting, key=lambda name: -max(waiting[name].clock, waiting[name].position[0]))
    return _successor(view, ordered, None, Progress(view.progress().commits))


def restored(living: dict[str, Record], has_waited: bool) -> Roster | None:
    """Return the roster for a restarted store: the latest, if at least half of it has come back.

    Fewer may be nodes that the others left out long ago.
    """
    backups = [record.backup for record in living.values() if record.backup]
    if not backups:
        return None
    latest = max(backups, key=lambda roster: roster.number)
    share = len(latest.members.keys() & living.keys()) / len(latest.members)
    return latest if share >= (0.5 if has_waited else 1) else None


def following(view: View, has_waited: bool) -> Roster | None:
    """Return the next roster, once all living members ask for it or were waited for long enough.

    A newcomer that has loaded a later step than theirs takes the job over, as it would have at the
    start. The members find themselves left out, and join it.
    """
    holders = view.holders()
    asking = view.asking("admit", "repair")
    staying = [name for name in holders if name in asking]
    if not staying or not (has_waited or set(view.present()) <= set(asking)):
        return None
    joining = None if view.asking("repair") else view.asking("join")
    step = max(view.records[name].position[0] for name in staying)
    if later := [name for name in joining or () if view.records[name].clock > step]:
        latest = max(later, key=lambda name: view.records[name].clock)
        return _successor(view, [latest], None, Progress(view.progress().commits))
    return _successor(view, staying, joining, view.progress())


def _successor(view: View, staying: list[str], joining: list[str] | None, done: Progress) -> Roster:
    """Return the run's next roster, which answers the latest requests of these nodes."""
    last = view.roster
    members = {name: view.records[name].ticket for name in staying + (joining or [])}
    key = secrets.token_hex(8)
    return Roster(last.run, last.fingerprint, last.number + 1, key, members, joining, done)
