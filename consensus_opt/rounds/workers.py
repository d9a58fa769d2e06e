"""This worker among the others: how it reaches them, and what all have agreed on.

Everything that a round or another collective call does follows from the handshake that opens it
(contract C3).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from torch import Tensor

from consensus_opt.errors import RankMismatchError
from consensus_opt.methods.force import Force
from consensus_opt.methods.method import Method
from consensus_opt.rounds import control_variates
from consensus_opt.rounds.diagnostics import Diagnostics
from consensus_opt.rounds.engine import Engine
from consensus_opt.rounds.guard import Guard
from consensus_opt.rounds.handshake import (
    CALLS,
    Agreement,
    Call,
    Header,
    compare_all,
    compare_neighbours,
    fingerprint,
    write,
)
from consensus_opt.rounds.pace import Pace
from consensus_opt.transports.buckets import Buckets, layout, local
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.raise_on_all_ranks import raise_on_all_ranks
from consensus_opt.transports.transport import SoloTransport, Transport

Named = dict[str, Tensor]


class Workers:
    """What one worker (or all stacked workers) shares with the others.

    Attributes:
        engine: What holds the parameters.
        method: What the rounds do.
        total_steps: Number of steps that training will take, if it is known.
        transport: The way to the other workers.
        shards: The way to the other pieces of this replica (contract C7).
        pieces: Number of the pieces.
        guard: Watches over collective calls.
        size: Number of workers that share what follows; None until it is known.
        rank: This worker among them; the same.
        clock: Calls of ``step()`` so far; all timing counts in it.
        exchanges: Exchanges so far: the phase of a time-varying topology.
        memory: What the control and the radius remember from round to round.
        in_step: Whether this rank is where the others are, so that neighbours can compare alone.
        moved: Places among all parameters of those that have moved since the last round.
        join: What to do once a worker runs out of data, "continue" or "stop"; None: none may.
        diagnostics: Compares parameters, learning rates and speeds.
        pace: Measures this rank's time per step.
        since: What :meth:`traffic` told before the last handshake.
    """

    transport: Transport
    guard: Guard
    total_steps: int | None = None
    join: str | None = None

    def __init__(self, engine: Engine, method: Method) -> None:
        self.engine, self.method = engine, method
        self.shards: Transport = SoloTransport()
        self.pieces = 1
        self.clock = self.exchanges = 0
        self.memory: dict[str, float] = {}
        self.diagnostics = Diagnostics()
        self.pace = Pace()
        self.size: int | None = None
        self.rank: int | None = None
        self.in_step, self._buckets, self._text = False, Buckets([]), ""
        self._written: object = None
        self.moved: set[int] = set()
        self.since = 0, 0.0

    def connect(self, transport: Transport, shards: Transport | None = None) -> None:
        """Use this transport from now on, and the same ``shards`` as before if none are given."""
        self.method.validate(transport.size)
        self.transport, self.shards = transport, shards or self.shards
        self.guard, self.pieces = Guard(transport, self.shards), self.shards.size
        if self.size not in (None, transport.size):  # another number of workers begins anew
            self.exchanges, self.memory = 0, {}
            control_variates.forget(self.engine.state)
        self.size, self.rank = transport.size, transport.rank
        self._written = None
        self.in_step = False

    def check_outside_join(self, what: str) -> None:
        """Raise ``RuntimeError`` where workers without data could not follow."""
        if self.join is not None:
            raise RuntimeError(
                f"{what} was called inside 'with optimizer.join():', where a worker that has run "
                "out of data cannot take part in it; leave the block first"
            )

    def traffic(self) -> tuple[int, float]:
        """Return the bytes that this process has sent so far, and the seconds that it waited."""
        (sent, waited), (more, longer) = self.transport.traffic(), self.shards.traffic()
        return sent + more, waited + longer

    def own(self, rows: Tensor) -> Tensor:
        """Return of gathered rows, one a worker, those of this process."""
        return rows if self.transport.batch else rows[self.transport.rank]

    # ------------------------------------------------------------------ what is averaged

    def mark_moved(self) -> None:
        """Remember what steps move now: it takes part in the next round, frozen then or not."""
        found = enumerate(self.engine.parameters())
        self.moved |= {i for i, p in found if p.requires_grad or p.grad is not None}

    def taking_part(self) -> list[Tensor]:
        """Return what a round averages: what is trainable, or has moved since the last one."""
        return distinct(self.trained())

    def trained(self) -> list[Tensor]:
        """Return the same, and also those that lie in the memory of an earlier one."""
        found = enumerate(self.engine.parameters())
        return [p for i, p in found if p.requires_grad or i in self.moved]

    def counted_here(self) -> list[Tensor]:
        """Return all parameters but those that another piece of the replica counts in norms."""
        found = self.engine.parameters()
        elsewhere = self._uncounted(found)
        return [t for i, t in enumerate(found) if i not in elsewhere] if elsewhere else found

    def parameters(self) -> Buckets:
        """Return the parameters that take part; they are cut anew when they are others."""
        found, settings = self.taking_part(), {"total_steps": self.total_steps, "join": self.join}
        if not self._buckets.is_current(found) or self._written != settings:
            self._buckets, self._written = self.cut(found), settings
            batch = self.transport.batch
            self._text = write(
                {
                    "workers": self.transport.size,
                    **{f"method's {part}": value for part, value in vars(self.method).items()},
                    "bucket_bytes": self.transport.bucket_bytes,
                    "piece": f"{self.shards.rank} of {self.shards.size}",
                    **{f"parameter #{i}": layout(p, batch) for i, p in enumerate(found)},
                    **settings,
                }
            )
        return self._buckets

    def cut(self, tensors: Sequence[Tensor]) -> Buckets:
        """Cut tensors into messages of this transport."""
        for tensor in tensors:
            mesh = getattr(tensor, "device_mesh", None)
            if mesh is not None and mesh.size() != self.shards.size:
                raise TypeError(
                    f"a parameter of shape {tuple(tensor.shape)} is a DTensor on {mesh.size()} "
                    f"ranks, and a replica lies on {self.shards.size}; with fully_shard(model, "
                    "mesh=mesh['shard']) write consensus_opt.integrations.fsdp.consensus(model, "
                    "optimizer, method, mesh)"
                )
        uncounted = self._uncounted(tensors)
        return Buckets(tensors, self.transport.batch, self.transport.bucket_bytes, uncounted)

    def _uncounted(self, tensors: Sequence[Tensor]) -> set[int]:
        """Return the numbers of tensors that all pieces hold whole, where another one counts them.

        Tensor parallelism leaves norms and biases whole: as replicated DTensors, or as plain
        tensors beside DTensors. Where all are plain (ZeRO's masters), each is a piece.
        """
        placements = [getattr(tensor, "placements", None) for tensor in tensors]
        if self.shards.rank == 0 or not any(placements):
            return set()
        return {i for i, p in enumerate(placements) if all(each.is_replicate() for each in p or ())}

    # ------------------------------------------------------------------ handshakes

    def open_round(self, state: Sequence[list[Tensor]] = ()) -> Agreement:
        """Compare headers with those whom a round concerns, and return what they go on with.

        The optimizer state of each parameter that travels along is in ``state``.
        """
        average, transport, method = self.method.average, self.transport, self.method
        mixings = average.matrices(transport.size, self.exchanges)
        follows_lr = method.timing.uses_lr or method.force != Force()
        everyone = follows_lr or method.state == "average" or self.join is not None
        if (
            mixings is None
            or everyone
            or not self.in_step
            or self.shards.size > 1
            or not isinstance(transport, PointToPoint)
            or not transport.local_headers
        ):
            return self.handshake(Call.STEP, state=state)
        own = self._header(Call.STEP)
        agreed = compare_neighbours(transport, own, mixings[0])
        self._compare(own, agreed.headers)
        return agreed

    def handshake(
        self, call: Call, beside: Named | None = None, state: Sequence[list[Tensor]] = ()
    ) -> Agreement:
        """Compare all ranks, and go on from where the furthest of them is.

        Args:
            call: What this rank is about to do.
            beside: Tensors that must be alike on all ranks beside the parameters, by their names.
            state: As in :meth:`open_round`.

        Raises:
            RankMismatchError: On all ranks, if they differ.
        """
        same = {k: layout(t, self.transport.batch) for k, t in (beside or {}).items()}
        text = write(same | {"optimizer state": str([len(each) for each in state])})
        own = self._header(call, text)
        compare = partial(compare_all, self.transport, own, self._text, text)
        agreed = compare() if self.shards.size == 1 else self._compare_pieces(compare, call)
        self.clock, self.exchanges, self.in_step = agreed.clock, agreed.exchanges, True
        if not agreed.together:
            self.memory = {}
        self._compare(own, agreed.headers)
        return agreed

    def _compare_pieces(self, compare: Callable[[], Agreement], call: Call) -> Agreement:
        """Compare the other replicas, and then the pieces of this one.

        What one piece meets with is raised on all of them.
        """
        with raise_on_all_ranks(self.shards, "agree with the other replicas"):
            found = compare()
        same = write({"worker": self.transport.rank, "method": self.method, "join": self.join})
        own = Header(fingerprint(same), CALLS.index(call), self.clock, 0, 0.0)
        try:
            compare_all(self.shards, own, same)
        except RankMismatchError as error:
            raise RankMismatchError(
                f"among the {self.shards.size} ranks of one replica, {error}"
            ) from error
        return found

    def _header(self, call: Call, beside: str = "") -> Header:
        rows, self.since = self.parameters().rows, self.traffic()
        return Header(
            fingerprint(self._text),
            CALLS.index(call),
            self.clock,
            self.exchanges,
            self.engine.lr(),
            fingerprint(beside),
            self.diagnostics.sample(rows) if call is Call.STEP or self.clock == 0 else 0,
            self.pace.take(self.clock) if call is Call.STEP else 0.0,
        )

    def _compare(self, own: Header, headers: dict[int, Header]) -> None:
        if CALLS[own.call] is Call.STEP and not self.transport.batch:
            self.diagnostics.compare(self.transport.rank, own, headers)
        else:
            self.diagnostics.check_steps(own, headers)


def distinct(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors without those that lie in the same memory as an earlier one."""
    places: dict[object, Tensor] = {}
    for tensor in tensors:
        place = (local(tensor).data_ptr(), tensor.numel()) if tensor.numel() else None
        places.setdefault(place or id(tensor), tensor)
    return list(places.values())
