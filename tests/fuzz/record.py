"""What the record of a round should say: forces, exchanges, bytes, distances and targets."""

from collections.abc import Collection, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from consensus_opt import AllReduce, Fixed, GradientNorm, KeepBelow, RoundRecord
from tests.fuzz.cases import Case
from tests.fuzz.oracle import Value, Values, real_rows, strength


class RecordOracle:
    """Holds the records of one training to what they should say."""

    def __init__(self, case: Case) -> None:
        self.n, self.method, self.total = case.n, case.method, case.total
        self.phi, self.weight, self.squares = 0.0, 0.0, 0.0
        self.steps = 0

    def measure(self, parameters: Sequence[Tensor], scale: float) -> None:
        """phi is made of gradients as they are at backward."""
        grads = [p.grad for p in parameters if p.requires_grad and p.grad is not None]
        squared = sum(float(real_rows(g).square().sum()) for g in grads) / self.n / scale**2
        if grads and squared < torch.inf:
            self.squares += squared
            self.steps += 1

    def check(
        self,
        record: RoundRecord,
        lr: float,
        exchanges: list[Any],
        values: Values,
        travelling: Collection[Any],
    ) -> None:
        force, total, control = self.method.force, self.total, self.method.control
        assert record.pull == pytest.approx(strength(force.pull, record.step, total, lr), abs=1e-12)
        assert record.push == pytest.approx(strength(force.push, record.step, total, lr), abs=1e-12)
        if isinstance(control, KeepBelow):
            assert record.distance is not None
            self._update_phi(control)
        if isinstance(control, Fixed):
            assert record.exchanges == control.exchanges
            # Each worker's share of an all-reduce is rounded down, once a buffer.
            lost = isinstance(self.method.average, AllReduce) * self.n * len(values)
            sketches = (record.radius is not None) * self.n * (self.n - 1) * 513 * 8
            sent = record.bytes_sent - sketches
            assert 0 <= self._bytes(exchanges, values, travelling) - sent <= lost
        elif self._is_controlled(record.step):
            self._check_control(record, control)
        else:
            assert (record.exchanges, record.target) == (1, None)

    def check_distances(
        self,
        record: RoundRecord,
        centres: list[Value],
        starts: list[Value],
        parameters: Sequence[Tensor],
    ) -> None:
        """The radius is that of float64; so is a distance, up to the sketch's error."""
        rows = torch.cat([c.rows for c in centres], 1) if centres else torch.zeros(self.n, 0)
        error = torch.cat([c.error for c in centres], 1) if centres else rows
        noise = float(error.square().sum(1).mean().sqrt())
        if record.radius is not None:
            before = torch.cat([s.rows for s in starts], 1) if starts else rows
            radius = float((before - rows).square().sum(1).mean().sqrt())
            assert record.radius == pytest.approx(radius, rel=1e-4, abs=2 * noise)
            if isinstance(self.method.average, AllReduce):  # a control measures after the exchange
                distance = 0.0 if self._is_controlled(record.step) else radius
                assert record.distance == pytest.approx(distance, rel=1e-4, abs=2 * noise)
        elif isinstance(self.method.average, AllReduce) and record.distance_source == "exact":
            assert record.distance == 0.0
        # In the other rounds an all-reduce reports the radius, which is compared above.
        if record.distance_source == "sketch" and isinstance(self.method.control, KeepBelow):
            exact = float((rows - rows.mean(0)).square().sum(1).mean().sqrt())
            self._check_sketch(record, exact, noise, parameters)

    def _is_controlled(self, step: int) -> bool:
        control = self.method.control
        if not isinstance(control, KeepBelow):
            return False
        start, end = control.during  # 1.0 is the end, whenever it comes
        return start < min(step / self.total, 1.0) <= end

    def _check_control(self, record: RoundRecord, control: KeepBelow) -> None:
        assert 1 <= record.exchanges <= control.max_exchanges
        assert record.distance is not None
        if record.target is not None and record.exchanges < control.max_exchanges:
            assert record.distance <= record.target
        if isinstance(control.target, GradientNorm) and self.weight > 0:
            target = control.target.rho * (self.phi / self.weight) ** 0.5
            assert record.target == pytest.approx(target, rel=1e-2, abs=1e-6)

    def _update_phi(self, control: KeepBelow) -> None:
        if isinstance(control.target, GradientNorm):
            keep = control.target.decay**self.steps
            mean = self.squares / self.steps if self.steps else 0.0
            self.phi = keep * self.phi + (1 - keep) * mean
            self.weight = keep * self.weight + (1 - keep)
        self.squares, self.steps = 0.0, 0

    def _bytes(self, exchanges: list[Any], values: Values, travelling: Collection[Any]) -> int:
        """What the exchanges of a round send, over all workers."""
        total = 0
        for key in travelling:
            each = values[key]
            width, size = each.rows.shape[1], _real_size(each.dtype)
            for weights in exchanges:
                if isinstance(self.method.average, AllReduce):
                    total += 2 * (self.n - 1) * width * max(size, 4)
                else:
                    links = int((weights != 0).sum() - (weights.diagonal() != 0).sum())
                    total += links * width * size
        return total

    def _check_sketch(
        self, record: RoundRecord, exact: float, noise: float, parameters: Sequence[Tensor]
    ) -> None:
        """Each of K sums of a few values is at most as many times as large (Cauchy-Schwarz)."""
        control = self.method.control
        assert isinstance(control, KeepBelow)
        assert record.distance is not None
        widths: dict[torch.dtype, int] = {}
        for p in parameters:
            widths[p.dtype] = widths.get(p.dtype, 0) + real_rows(p).shape[1]
        folds = sum(-(-width // control.meter.values) for width in widths.values())
        assert record.distance <= folds**0.5 * exact * (1 + 1e-4) + 10 * noise
        if folds == 1:
            assert record.distance == pytest.approx(exact, rel=1e-4, abs=10 * noise)


def _real_size(dtype: torch.dtype) -> int:
    """Bytes of one real number; Value counts a complex one as two."""
    return dtype.itemsize // (2 if dtype.is_complex else 1)
