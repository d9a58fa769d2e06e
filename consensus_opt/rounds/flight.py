"""Transfer and apply: the buckets of a planned round are mixed, and written to the parameters.

A round in the foreground mixes the parameters in place; ``background.py`` has those that do not.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, repeat
from typing import Any

import torch
from torch import Tensor
from torch.profiler import record_function

from consensus_opt.methods import force
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring.telemetry import RoundRecord
from consensus_opt.rounds.plan import Plan
from consensus_opt.rounds.state import State
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.compression import Compression
from consensus_opt.transports.pipeline import Stream, mixed, transfers
from consensus_opt.transports.transport import Pending

_NO_PUSH = torch.zeros((), dtype=torch.float64, device="cpu")


class Flight:
    """A round in the foreground: ``launch``, ``drain`` (messages are complete), ``applying``.

    Attributes:
        plan: What the round does.
        x: The values that it mixes; in ``applying`` its result.
    """

    _sends: Buckets | None = None

    def __init__(self, context: Context, state: State, plan: Plan, x: Buckets) -> None:
        self._context, self.plan, self.x = context, plan, x
        self._average: Any = context.method.average
        self._kept = {name: state.kept.get(name, x) for name in getattr(self._average, "keeps", ())}
        self._is_hard = plan.pull == 1.0 and plan.push == 0.0 and not self._kept

    def launch(self, state: State, sends: Sequence[Tensor]) -> None:
        """Send the first buckets of the parameters; those of the extensions' ``sends`` follow."""
        transport, compressions = self._context.transport, state.compressions or repeat(None)
        # A chain drops what it has used up: no cycle then keeps this round and its transport.
        buckets = chain(map(self._transfer, range(len(self.x.cuts)), compressions))
        self._sends = self._context.cut(sends) if sends else None
        if self._sends is not None:
            phase = transport.size, state.exchanges, self.plan.outcome.exchanges
            matrices = self._average.matrices(*phase, nonnegative=True)
            buckets = chain(buckets, transfers(transport, self._sends, matrices))
        self._stream = Stream(buckets, transport.window)
        with record_function("consensus_opt::launch"):
            self._start()

    def _start(self) -> None:
        self._stream.launch()

    def _transfer(self, number: int, compression: Compression | None) -> Iterator[Pending]:
        """Mix one bucket with the other workers'."""
        transport, plan, values = self._context.transport, self.plan, self.x.read(number)
        if self._is_hard:
            yield from mixed(transport, values, values, plan.matrices, compression, plan.weight)
        else:
            with transport.scratch(values) as mean:
                weight = None if plan.push > 0 else plan.weight  # a push needs x_A beside x_C
                yield from mixed(transport, values, mean, plan.matrices, compression, weight)
                yield from self._move(number, values, mean)
        self.x.write(number, values)

    def _move(self, number: int, values: Tensor, mean: Tensor) -> Iterator[Pending]:
        """Pull one bucket toward x_C, and push it away from the mean."""
        transport, plan = self._context.transport, self.plan
        pushes = plan.spread.pushes if plan.spread else _NO_PUSH.expand(transport.size)
        strengths = plan.pull, self._context.own(pushes)
        if self._kept:
            kept = [each.read(number) for each in self._kept.values()]
            force.move(values, mean, *strengths, self._average.target(mean, *kept))
            self._average.update(mean, *kept)
            for each, updated in zip(self._kept.values(), kept, strict=True):
                each.write(number, updated)
        elif plan.weight is not None and plan.push > 0:
            with transport.scratch(values) as target:
                yield from mixed(transport, values, target, None, weight=plan.weight)
                force.move(values, mean, *strengths, target)
        else:
            force.move(values, mean, *strengths)

    def drain(self) -> None:
        """Wait until all messages are complete."""
        with record_function("consensus_opt::average"):
            self._stream.land()
        if self._sends is not None:
            self._sends.store()

    @contextmanager
    def applying(self) -> Iterator[Buckets]:
        """Yield the parameters; they get the result ``x`` after the block, which may correct it."""
        yield self.x
        self.x.store()

    def record(self, state: State, sent: int, waited: float) -> RoundRecord:
        """Return what this process knows of the round, which has led to ``state``."""
        plan, own, paces = self.plan, self._context.own, self._context.diagnostics.paces
        distance, source, radius, pushed = plan.outcome.distance, "sketch", None, True
        if plan.spread is not None:
            radius = own(plan.spread.squared).mean().sqrt().item()
            pushed = plan.push == 0.0 or bool((own(plan.spread.pushes) > 0).all())
        if distance is None and plan.matrices is None:
            if plan.spread is not None:
                distance = plan.spread.squared.mean().sqrt().item()
            elif self._is_hard:
                distance, source = 0.0, "exact"
        return RoundRecord(
            step=max(plan.clock, state.clock),
            round=state.rounds,
            exchanges=plan.outcome.exchanges,
            distance=distance,
            distance_source=None if distance is None else source,
            target=plan.outcome.target,
            radius=radius,
            pull=plan.pull,
            push=plan.push,
            pushed=pushed,
            bytes_sent=sent,
            wait_seconds=waited,
            fastest_step=min(paces.values(), default=None),
            slowest_step=max(paces.values(), default=None),
            slowest_rank=max(paces, key=paces.__getitem__, default=None),
            due_step=plan.clock,
        )
