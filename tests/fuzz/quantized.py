"""A random training with quantized gradients: plain optimizers get the reference's mean.

The references last for the whole training. So residuals that a load or a copy has lost would show.
"""

from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from consensus_opt.gradient_sync.reference import Reference
from tests.fuzz.cases import Case
from tests.fuzz.oracle import LOCAL
from tests.fuzz.run import Run
from tests.support.problems import same


class QuantizedRun(Run):
    """Calls other than steps are held to the oracle of any training."""

    has_rounds = False

    def __init__(self, case: Case, log: Path) -> None:
        super().__init__(case, log)
        self.references: dict[int, Reference] = {}

    def _take_step(self, scale: float = 1.0, skip: bool = False) -> None:
        own = [p.grad for p in self.parameters]
        for i, p in enumerate(self.parameters):
            p.grad = None if p.grad is None else p.grad / scale
            if p.grad is not None and p.numel() and self.n > 1 and not skip:
                p.grad.copy_(self._mean(i, p.grad))
        self.workers.take_gradients(1.0)
        for p, gradient in zip(self.parameters, own, strict=True):
            p.grad = gradient
        sent = self.optimizer.bytes_sent
        self.optimizer.step()
        assert self.optimizer.step_applied is not skip
        assert [p.grad is None for p in self.parameters] == [each is None for each in own]
        self.clock += 1
        self.lately.update(self._moving())
        self.bytes += self.optimizer.bytes_sent - sent
        if not skip:
            self._local_step()
        self._compare(self._start(LOCAL))
        self.workers.follow(self.optimizer)
        for scheduler in self.schedulers:
            scheduler.step()

    def _check_loaded(self, loaded: dict[str, Any], saved: dict[str, Any]) -> None:
        assert same(loaded["history"]["residuals"], saved["history"]["residuals"])
        self.lately = set()  # no round has to bring these together

    def _mean(self, index: int, gradient: Tensor) -> Tensor:
        reals = torch.view_as_real(gradient.resolve_conj()) if gradient.is_complex() else gradient
        new = Reference.of(gradient[0].contiguous(), self.n, self.method.gradient_bits)
        mean = self.references.setdefault(index, new).mean(reals.float().unbind())
        return torch.view_as_complex(mean.contiguous()) if gradient.is_complex() else mean
