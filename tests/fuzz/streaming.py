"""A random training with ``streaming()``, held to its formula in float64.

The trained values, in the order in which they lie in memory, are cut into equal parts. After a step
the workers send the next part, s_m. Before the next update ``x_m <- x_m + pull (s_A - s_m)`` on
that part. The bound of the error is that of the compression. After a write by the script, a round
is either applied in this way, or dropped whole.
"""

import math
from pathlib import Path

import torch
from torch import Tensor
from torch.optim import SGD, AdamW, RMSprop

from consensus_opt import RoundRecord
from tests.fuzz.cases import Case
from tests.fuzz.oracle import LOCAL, Value, Values, eps, least, real_rows
from tests.fuzz.run import Run
from tests.support.problems import same

HALF = {"fp16": torch.float16, "bf16": torch.bfloat16}


def memory_order(parameter: Tensor) -> Tensor:
    """For each real value of a worker, how many lie before it in memory."""
    own = parameter.detach()[0]
    own = torch.view_as_real(own) if own.is_complex() else own
    extent = 1 + sum(size * stride for size, stride in zip(own.shape, own.stride(), strict=True))
    offsets = torch.arange(extent).as_strided(own.shape, own.stride())
    return offsets.flatten().argsort().argsort()


class StreamingRun(Run):
    """The oracle knows what is in flight, the peak learning rate, and how far values spread."""

    def __init__(self, case: Case, log: Path) -> None:
        super().__init__(case, log)
        self.sent: list[Tensor] | None = None
        self.arrived: list[Tensor] | None = None
        self.first, self.peak_lr, self.spread = self._rows(), 0.0, 0.0
        self.written_at = -math.inf
        self.at_update: list[Tensor] | None = None
        self.measured: bool | None = None  # whether the optimizer is adaptive, before this step

    def _rows(self) -> list[Tensor]:
        return [real_rows(self.workers.rows(i)) for i in range(len(self.parameters))]

    def _take_step(self, scale: float = 1.0, skip: bool = False) -> None:
        self.peak_lr = max(self.peak_lr, self.lr)
        self._note_spread()
        self.at_update = None
        self.measured = self.optimizer._worker.state.normalizes
        with self.optimizer.inner.register_step_pre_hook(self._note_update):
            super()._take_step(scale, skip)
        self.sent, self.arrived = self._rows(), None
        self._note_spread()

    def _note_update(self, *_: object) -> None:
        self.at_update = self._bits()

    def _edit(self, index: int) -> None:
        super()._edit(index)
        self.written_at = self.clock

    def _is_dropped(self) -> bool:
        """Tell whether one of the two rounds after a write has left all parameters as they were."""
        before = [self.workers.rows(i) for i in range(len(self.parameters))]
        return self.clock - self.written_at <= 2 and same(self.at_update or self._bits(), before)

    def _note_spread(self) -> None:
        """Keep a bound of the distance between any value and any earlier mean of it."""
        for now, first in zip(self._rows(), self.first, strict=True):
            self.spread = max([self.spread, *(2 * (now - first.mean(0)).abs()).flatten().tolist()])

    def _local_step(self) -> None:
        """With the settings of docs/methods/streaming.md, for the time of the update."""
        is_adaptive = self.case.make.func is not SGD if self.measured is None else self.measured
        if not (self.method.translate and is_adaptive and self.n > 1):
            self.workers.step()
            return
        groups = [group for bare in self.workers.optimizers for group in bare.param_groups]
        own = [dict(group) for group in groups]
        for group in groups:
            group["lr"] = min(group["lr"] * self.n**0.5, self.peak_lr)
            if "betas" in group:
                beta1, beta2 = group["betas"]
                group["betas"] = beta1, max(beta2, min(beta2 ** (1 / self.n), 0.995))
            if self.case.make.func is RMSprop:
                most = min(0.995, 1 - 1 / self.optimizer.clock)
                group["alpha"] = max(group["alpha"], min(group["alpha"] ** (1 / self.n), most))
            if self.case.make.func is AdamW:
                group["weight_decay"] /= self.n**0.5
        self.workers.step()
        for group, settings in zip(groups, own, strict=True):
            group.update(settings)

    def _round(self, record: RoundRecord, lr: float, roundings: float = 0.0) -> Values:
        assert (record.step, record.round) == (self.clock, len(self.records))
        self.due = self.clock + 1
        if self._is_dropped():
            return self._start()
        values, sent, trained = self._start(), self.sent or self._rows(), self._trainable()
        masks = self._part_in_turn(self._alone(trained))
        means = [rows.mean(0) for rows in self.arrived or sent]
        values |= {i: self._pulled(values[i], sent[i], means[i], masks[i]) for i in masks}
        return values | {i: self._like(i, values) for i in trained if i not in masks}

    def _part_in_turn(self, indices: list[int]) -> dict[int, Tensor]:
        """For each of these parameters, which of its values this round moves."""
        orders = {i: memory_order(self.parameters[i]) for i in indices}
        total, number = sum(map(len, orders.values())), self.method.parts.number
        turn, before, masks = (len(self.records) - 1) % number, 0, {}
        start, end = total * turn // number, total * (turn + 1) // number
        for i, order in orders.items():
            masks[i] = (start <= before + order) & (before + order < end)
            before += len(order)
        return masks

    def _pulled(self, x: Value, sent: Tensor, mean: Tensor, mask: Tensor) -> Value:
        pull, compress = self.method.parts.pull, self.method.compress
        rows = x.rows + pull * (mean - sent) * mask
        size = sent.abs() + sent.abs().mean(0) + mean.abs()
        error = 4 * eps(x.dtype) * size + least(x.dtype)
        if compress in HALF:
            error += eps(HALF[compress]) * size + least(HALF[compress])
        if compress is not None:  # averaged in fp32
            error += 4 * eps(torch.float32) * (size + self.spread)
        if compress == "int8":  # two stages, each with an old and a new residual of 1/254
            error += self.spread / 50
        return Value(rows, (pull * error + eps(x.dtype) * rows.abs()) * mask, x.dtype)

    def _local_after(self, mixed: Values | None, skip: bool) -> Values | None:
        """An update passes a value's error on; only coupled weight decay can amplify it."""
        values, make = super()._local_after(mixed, skip), self.case.make
        if mixed is None or (make.keywords.get("weight_decay") and make.func is not AdamW):
            return values
        values = self._start(LOCAL)
        for i in range(len(self.parameters)):
            rounding = LOCAL * eps(mixed[i].dtype) * mixed[i].rows.abs()
            values[i] = values[i].widened(1.0, mixed[i].error + rounding)
        return values

    def _synchronize(self, argument: None) -> None:
        """It drops the round in flight: the next step has none, and the part keeps its turn."""
        super()._synchronize(argument)
        self.due += self.clock > 0 and self.due == self.clock + 1
        if self.clock - self.written_at <= 2:  # so a later round tells the others of the write
            self.written_at = self.clock

    def _save_and_load(self, how: str) -> None:
        """The round is sent again, from the loaded values; int8 has saved the mean that arrived."""
        super()._save_and_load(how)
        if self.method.compress == "int8":
            self.arrived = self.arrived or self.sent
        self.sent = None
