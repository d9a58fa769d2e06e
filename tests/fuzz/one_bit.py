"""A random training that sends one bit a value, held to what is true of any such training.

A sign depends on last bits, so no formula in float64 can follow it. But:

- A twin that never evaluates, measures or resumes has the same bits after every call.
- Rounds leave the workers' mean where it is, but for an outer rate, and parameters that never
  trained as they are.
- A round sends the bytes of its share, within the limits of control.
- Without gradients, the workers meet. They would not if their references had come apart.
"""

import copy
import math
from itertools import takewhile
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from consensus_opt import Gossip, RoundRecord, Steering
from tests.fuzz.cases import Case, Spec
from tests.fuzz.oracle import eps, least, real_rows
from tests.fuzz.run import Run
from tests.support.problems import same

BLOCK = 256
BLOCK_BYTES = 34
PASSES = 10
"""Exchanges of the whole model that have to halve the distance between workers that stand still."""


class OneBitRun(Run):
    """Looks at the parameters around the inner optimizer's update: rounds change all the rest."""

    def __init__(self, case: Case, log: Path) -> None:
        super().__init__(case, log)
        self.is_gossip = isinstance(self.method.average, Gossip)
        self.trained: set[int] = set()
        self.added_at: dict[int, int] = {}
        self.largest = 0.0

    def rows(self) -> list[Tensor]:
        return [real_rows(p).clone() for p in self.parameters]

    def _take_step(self, scale: float = 1.0, skip: bool = False) -> None:
        seen = [self.rows()]
        inner = self.optimizer.inner
        known = len(self.records)
        with (
            inner.register_step_pre_hook(lambda *_: seen.append(self.rows())),
            inner.register_step_post_hook(lambda *_: seen.append(self.rows())),
        ):
            self.optimizer.step()
        seen.append(self.rows())
        assert self.optimizer.step_applied is not skip
        self.clock += 1
        self.lately = set(self._moving())
        self.trained |= self.lately
        values = torch.cat([rows.flatten() for moment in seen for rows in moment])
        assert values.isfinite().all()
        self.largest = max([self.largest, *values.abs().tolist()])
        for before, after in zip(seen[::2], seen[1::2], strict=True):
            self._check_change(before, after)
        for record in self.records[known:]:
            self._check_record(record)
        for scheduler in self.schedulers[:1]:
            scheduler.step()

    def _check_change(self, before: list[Tensor], after: list[Tensor]) -> None:
        for i, p in enumerate(self.parameters):
            if self.clock - self.added_at.get(i, -math.inf) <= 2:  # it comes from worker 0
                continue
            if i not in self.trained and not self.workers.is_shared(p):
                assert torch.equal(before[i], after[i]), f"parameter {i} is frozen"
            # Of more workers, the mean is sent in one bit too.
            if self.n <= 2 or self.is_gossip:
                rounding = 16 * (eps(p.dtype) + eps(torch.float32)) * self.largest + least(p.dtype)
                moved = (after[i] - before[i]).mean(0).abs()
                assert (moved <= rounding).all(), f"the mean of parameter {i} has moved by {moved}"

    def _check_record(self, record: RoundRecord) -> None:
        control = self.method.control
        if isinstance(control, Steering):
            assert record.exchanges <= (control.max_exchanges if record.is_awaited else 1)
            assert control.max_exchanges or not record.is_awaited
        else:
            assert (record.exchanges, record.is_awaited) == (1, False)
        widths = [rows.shape[1] for rows in self.rows()]
        blocks = sum(math.ceil(width / BLOCK) for width in widths) + self.n  # with the padding
        bits = record.bits or record.exchanges * record.share
        sent = (bits * blocks + 2 * self.n * record.exchanges) * BLOCK_BYTES
        reference = 4 * BLOCK * blocks  # its broadcast, unless the workers were identical
        allowed = self.n * (self.n - 1) * (sent + reference * self._may_rebuild(record))
        assert record.bytes_sent <= allowed

    def _may_rebuild(self, record: RoundRecord) -> bool:
        """Tell whether anything but steps and evaluations has happened to identical workers."""
        harmless = "step", "amp", "zero_grad", "averaged", "distance", "lr"
        return not self.case.broadcast or any(name not in harmless for name, _ in self.case.calls)

    def _add(self, spec: Spec) -> None:
        super()._add(spec)
        self.added_at[len(self.parameters) - 1] = self.clock

    def _distance(self, _: None) -> None:
        self.optimizer.consensus_distance()

    def imitate_load(self, how: str) -> None:
        """Do only what torch does to a training that is saved and loaded in this way."""
        inner = self.optimizer.inner
        if how in ("same", "new"):  # it casts some of the state
            inner.load_state_dict(copy.deepcopy(inner.state_dict()))
        if how != "same":
            self.schedulers = []
        if how in ("pickle", "deepcopy"):
            self.optimizer.zero_grad()

    def distance(self) -> tuple[float, float]:
        """Return the consensus distance of the trained parameters, and what rounding explains."""
        squares = 0.0
        rounding = 0.0
        for p in (self.parameters[i] for i in self._trainable()):
            rows = real_rows(p)
            squares += float((rows - rows.mean(0)).square().sum())
            rounding += (
                rows.numel() * (4 * max(eps(p.dtype), eps(torch.float32)) * self.largest) ** 2
            )
        return math.sqrt(squares / self.n), math.sqrt(rounding / self.n)

    def check_that_workers_meet(self) -> None:
        if self.method.force.push.bounds != (0, 0) or self.method.force.radius or self.n == 1:
            return
        self.call("step", "none")
        start, rounding = self.distance()
        known = len(self.records)
        for _ in range(6 * PASSES):
            self.call("step", "none")
            if self.distance()[0] <= start / 2 + rounding:
                return
        passes = sum(record.share * record.exchanges for record in self.records[known:])
        assert passes < PASSES, f"the distance went from {start} to {self.distance()[0]}"


class Twins:
    """A training with all calls, and its twin without those that have to change nothing."""

    def __init__(self, case: Case, log: Path) -> None:
        self.run = OneBitRun(case, log)
        self.twin = OneBitRun(case, log.with_name("twin.jsonl"))
        self.records = self.run.records
        self.done = 0

    def call(self, name: str, argument: Any) -> None:
        self.run.call(name, argument)
        if name == "save and load" and self._changes_nothing(argument):
            self.twin.imitate_load(argument)
        elif name not in ("averaged", "distance", "transport"):
            self.twin.call(name, argument)
        self.done += 1
        assert same(self.run.parameters, self.twin.parameters), f"after {name}"

    def _changes_nothing(self, how: str) -> bool:
        return self._is_as_sent() and self._keeps_layout(how) and self._keeps_broadcasts(how)

    def _keeps_broadcasts(self, how: str) -> bool:
        """A new optimizer has ``broadcast=False``, so it leaves added parameters as they are."""
        adds = any(name == "add" for name, _ in self.run.case.calls[self.done :])
        return not (how == "new" and self.run.case.broadcast and adds)

    def _is_as_sent(self) -> bool:
        """Tell whether the parameters stay as they are from the last step to the next one.

        The step after a load sends the round in flight again, from the parameters that it finds.
        """
        names = [name for name, _ in self.run.case.calls]
        between = {
            name
            for side in (names[self.done :], reversed(names[: self.done]))
            for name in takewhile(lambda each: each not in ("step", "amp"), side)
        }
        return not between & {"add", "freeze", "edit", "new memory"}

    def _keeps_layout(self, how: str) -> bool:
        """Copies share no memory, and torch's updates round differently with other strides."""
        specs = [*self.run.case.specs, *(a for name, a in self.run.case.calls if name == "add")]
        return how in ("same", "new") or not {"shared", "gaps"} & {s.layout for s in specs}
