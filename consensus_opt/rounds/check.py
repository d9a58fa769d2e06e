"""The check that opens a collective call of workers with local steps.

Beside what any worker compares, its header carries what rounds need: the measurements of streaming,
the times of the link, and what the diagnostics have found. A streamed round may go *ahead*: it
sends its payload in the background together with the header, before the ranks have agreed. If they
turn out to disagree, the round is *void* and is discarded. See ``streaming/ahead.py``.
"""

import time
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import cast

import torch
from torch import Tensor

from consensus_opt.compression.parameters.plain import Part
from consensus_opt.methods.force import Force
from consensus_opt.methods.link import LinkSample
from consensus_opt.rounds.context import RoundContext, RoundParticipants
from consensus_opt.rounds.link_timer import TimedRound
from consensus_opt.rounds.monitoring.frozen import have_parted
from consensus_opt.rounds.monitoring.risks import WORDING, Risk
from consensus_opt.rounds.state import RoundState
from consensus_opt.rounds.streaming import parts
from consensus_opt.rounds.streaming.meter import WIDTH, Meter
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.transport import Done, Pending
from consensus_opt.worker import finite
from consensus_opt.worker.check import Check
from consensus_opt.worker.handshake import FILE_CALLS, Agreement, Call, Header, agreement

_DECIDES_ON_PAYLOAD = attrgetter("clock", "exchanges", "extra", "not_finite")
_HEAD_START = 0.002
"""The backend's thread gets these seconds to send the header, before the payload delays it."""


class RoundCheck(Check):
    """A ``Check`` with the header fields of rounds. See that class for the other arguments.

    Args:
        sends: The tensors that the method's extensions send with each parameter.
        is_launch: Whether the round will run in the background.
        is_ahead: Whether the payload is sent without waiting for the check.

    Attributes:
        part: The part of the model that was sent ahead; empty unless ``is_ahead``.
        period: The period before the call, which a discarded round restores.
        on_end: A function that runs after the check's last message, and may send further ones.
    """

    _context: RoundContext

    def __init__(
        self,
        context: RoundContext,
        state: RoundState,
        call: Call,
        parameters: RoundParticipants,
        extra: str,
        sends: Sequence[list[Tensor]],
        lr: float,
        is_launch: bool = False,
        is_ahead: bool = False,
    ) -> None:
        super().__init__(context, state, call, parameters, extra, lr, [*each for each in sends])
        self.period = state.period
        self.on_end: Callable[[], None] = lambda: None
        self._pending: Pending = Done()
        self._measurement: Callable[[], Tensor] | None = None
        self.part = parts.part_of(context, state) if is_ahead else Part(size=0)
        if parameters.meter is not None and call in (Call.STEP, Call.ENDED):
            self._start_measurement(state, parameters.meter, is_ahead)
        self._timed: TimedRound | None = None
        self._timed_before: TimedRound | None = None
        if context.times_link and call in (Call.STEP, Call.ENDED):
            self._timed_before = context.timer.latest_round
            self._timed = context.timer.latest_round = TimedRound(context.transport, is_ahead)
        diagnostics = context.diagnostics
        is_step = call is Call.STEP
        self._frozen: Callable[[], float] = float
        if is_step and context.has_peers and not context.transport.batch:
            frozen = diagnostics.frozen
            self._frozen = frozen.start_sketch(context.inventory, parameters.named, state.clock)
        is_watched = diagnostics.watched is not None and (is_step or state.clock == 0)
        self._compares_gradients = is_step and not is_watched
        self.own = self.own._replace(
            exchanges=state.exchanges,
            sample=diagnostics.changed(parameters.x.rows) if is_watched else 0,
            step_time=context.timer.seconds if is_step else 0.0,
            busy_time=context.timer.busy if is_step else 0.0,
            is_launch=is_launch or is_ahead,
            is_ahead=is_ahead,
            common_model=diagnostics.script.model,
            discarded_passes=diagnostics.script.discarded_passes,
            notes=diagnostics.notes_checksum,
            risk=max(diagnostics.risks),
            parts=self.part.size,
            bits=self.part.bits,
            is_resent=is_step and state.launched is not None and context.method.adds_differences,
        )

    def _start_measurement(self, state: RoundState, meter: Meter, is_ahead: bool) -> None:
        if not is_ahead:  # the parameters may have changed since the update
            meter.latest = None
        probe = parts.probe(self._context, state, self._x, meter.runs)
        is_adaptive = parts.normalizes(self._context, state)
        is_written = state.writes.is_pending
        self._measurement = meter.start(state.update, probe, is_written, is_adaptive, state.sketch)

    def _measurements(self, batch: tuple[int, ...]) -> Tensor:
        return super()._measurements(batch) if self._measurement is None else self._measurement()

    def _own_row(self) -> Tensor:
        self.own = self.own._replace(frozen=self._frozen())
        if self._compares_gradients:
            self.own = self.own._replace(sample=self._context.diagnostics.gradients.result())
        if self._timed_before is not None:
            self.own = self.own._replace(**self._timed_before.result()._asdict())
        return super()._own_row()

    def _gather(self, own: Tensor) -> None:
        """Gather the headers. If the payload goes ahead, only start; ``wait`` completes it."""
        if self._timed is not None:
            self._timed.note_header_sent()
        if not self.own.is_ahead:
            super()._gather(own)
            return
        across = self._levels[0]
        self._rows = own.new_empty(across.size, own.shape[-1])
        self._pending = across.start_gather(own, self._rows)
        streamed = self._context.method.parts
        if streamed and streamed.delay > 1 and not self.part.is_awaited:
            time.sleep(_HEAD_START)

    def wait(self) -> None:
        if self.headers:
            return
        self._pending.wait()
        if self._timed is not None:
            self._timed.note_headers_arrived()
        super().wait()

    def end(self) -> None:
        super().end()
        self.on_end()

    def is_void(self) -> bool:
        """Tell, after ``wait``, whether a payload that was sent ahead has to be discarded."""
        if self._is_resent_alone():
            return True
        ahead = next((header for header in self.headers if header.is_ahead), None)
        if ahead is None:
            return False
        if self._difference is not None:
            return True
        if len(set(map(_DECIDES_ON_PAYLOAD, self.headers))) == 1:
            return False
        has_state = bool(self._context.transport.agreed.compressors)
        for agreed in map(self._agreement, range(self._context.shards.size)):
            fits = agreed.extras_match and agreed.exchanges == ahead.exchanges
            if not fits or (has_state and not agreed.clocks_match):
                return True
        by_rank = self._by_rank()
        return any(len({header.not_finite for header in workers}) > 1 for workers in by_rank)

    def _is_resent_alone(self) -> bool:
        """Tell whether some workers send a loaded round again, while others launch the next one."""
        is_resent = any(header.is_resent for header in self.headers)
        return is_resent and any(header.is_launch for header in self.headers)

    def result(self) -> Agreement:
        agreed = super().result()
        by_rank = self._by_rank()
        workers = by_rank[self._context.shards.rank * self._context.ranks_per_node]
        agreed = agreed._replace(is_void=self.is_void(), is_resent_alone=self._is_resent_alone())
        if self._measurement is not None:
            shape = self._context.shards.size, -1, len(workers), WIDTH
            rows = self._measured.view(torch.float32).reshape(shape).permute(2, 0, 1, 3)
            risk = int(max(header.risk for header in self.headers))
            agreed = agreed._replace(measurements=rows.double().numpy(), risk=risk)
        if any(map(have_parted, by_rank)):
            agreed = agreed._replace(risk=Risk.FROZEN)
        if self._timed is not None:
            agreed = agreed._replace(link=self._link_sample())
        self._monitor(dict(enumerate(workers)))
        return agreed

    def _link_sample(self) -> LinkSample:
        steps = [header.step_time for header in self.headers]
        rounds = [header.round_times for header in self.headers]
        sample = LinkSample.of(steps, rounds, self._context.transport.size)
        return sample._replace(span=self._context.method.round_trip)

    def among_neighbours(self, mixing: MixingMatrix) -> Agreement:
        """Compare headers with the neighbours only, instead of ``start`` ... ``result``.

        A difference raises ``RankMismatchError`` here, and soon on every rank.
        """
        transport = cast(PointToPoint, self._context.transport)
        rows = transport.gather_neighbours(self._own_row(), mixing).tolist()
        own = self.own
        peers = (peer for peer, _ in mixing.receives(transport.rank))
        headers = {peer: Header(*row) for peer, row in zip(peers, rows, strict=True)}
        for peer, header in headers.items():
            if header.fingerprint != own.fingerprint:
                transport.give_up(
                    f"rank {peer} has other parameters or another method than rank "
                    f"{transport.rank}; call add_param_group and change requires_grad in the same "
                    "step on all ranks"
                )
            if header.clock != own.clock:
                transport.give_up(
                    f"rank {peer} is at step {int(header.clock)} and rank {transport.rank} at step "
                    f"{own.clock}; load the same step on all ranks, and call step() equally often"
                )
        if have_parted([own, *headers.values()]):
            reason, remedy = WORDING[Risk.FROZEN]
            transport.give_up(f"{reason}, and gossip cannot change to identical workers; {remedy}")
        finite.check(self._context, {transport.rank: own} | headers, self._x, all_know=False)
        self._monitor(headers)
        return agreement([own])

    def _monitor(self, headers: dict[int, Header]) -> None:
        context = self._context
        if self.call is Call.STEP and not context.transport.batch:
            context.timer.of_workers = {m: h.busy_time for m, h in headers.items() if h.busy_time}
            context.diagnostics.compare(context.transport.rank, self.own, headers)
        elif self.call not in (Call.START, *FILE_CALLS):
            context.diagnostics.check_steps(self.own, headers, context.engine)


def neighbourhood(context: RoundContext, state: RoundState) -> MixingMatrix | None:
    """Return the round's graph if headers need only be compared with neighbours, or else None."""
    method = context.method
    transport = context.transport
    if method.topology is None or context.join is not None or context.shards.size > 1:
        return None
    if not (isinstance(transport, PointToPoint) and transport.local_headers):
        return None
    # Some rank may lack the optimizer state that is sent, which all ranks have to learn.
    sends_state = method.state in ("average", "control_variates")
    needs_all = method.timing.uses_lr or method.force != Force() or sends_state or method.parts
    if needs_all or context.timer.given is not None:
        return None
    matrices = method.average.matrices(transport.size, state.exchanges)
    return matrices[0] if matrices else None
