"""Simulated workers that can be saved: those of our methods, and of DDP."""

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from benchmarks.common.simulated import OneByOne
from benchmarks.common.unscaled import without_column_scales
from consensus_opt import Method, StackedTransport, local_sgd
from consensus_opt.compression.gradients.codec import row_bytes
from consensus_opt.compression.gradients.columns import Run
from consensus_opt.gradient_sync.exchanges import exchange_for
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.optimizer.mean_model.batch_norm import batch_norms

State = dict[str, Any]
MakeOptimizer = Callable[[list[nn.Parameter]], Optimizer]


class Workers(OneByOne):
    """Workers whose training goes on bitwise from a saved state."""

    _earlier_bytes = (0, 0)

    def bytes(self) -> float:
        """Return the bytes that were sent, divided by DDP's."""
        sent, ddp = self._bytes()
        return sent / ddp

    def _bytes(self) -> tuple[float, float]:
        found, (sent, ddp) = self.optimizer.summary(), self._earlier_bytes
        return sent + found["bytes_sent"], ddp + found["ddp_bytes"]

    def state_dict(self) -> State:
        own = {"weights": self.flat.detach(), "buffers": self._buffers, "bytes": self._bytes()}
        return {"optimizer": self.optimizer.state_dict(), **own}

    def load_state_dict(self, state: State) -> None:
        self.flat.detach().copy_(state["weights"])
        for name, buffer in self._buffers.items():
            buffer.copy_(state["buffers"][name])
        self.optimizer.load_state_dict(state["optimizer"])
        self._earlier_bytes = state["bytes"]


class DataParallel(Workers):
    """DDP: one model, and the mean of the gradients of `ranks` batches, as BatchNorm sees them."""

    def __init__(self, model: nn.Module, ranks: int, optimizer: MakeOptimizer) -> None:
        super().__init__(model, 1, local_sgd(1), optimizer)
        self._ranks = ranks if batch_norms(model) else 1

    def gradients(self, rows: Tensor, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        total, loss = torch.zeros_like(rows), torch.zeros(1)
        for gradients, losses in self._of_ranks(rows, x, y):
            total += gradients
            loss += losses
        return total.div_(self._ranks), loss / self._ranks

    def _of_ranks(self, rows: Tensor, x: Tensor, y: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        for batch in zip(x.chunk(self._ranks, 1), y.chunk(self._ranks, 1), strict=True):
            yield super().gradients(rows, *batch)

    def bytes(self) -> float:
        return 1.0


class Quantized(DataParallel):
    """Identical workers, for all of which one model stands; the runs have no column scales."""

    def __init__(
        self, model: nn.Module, ranks: int, optimizer: MakeOptimizer, method: Method
    ) -> None:
        super().__init__(model, ranks, optimizer)
        self._ranks = ranks
        self._bucket = [Gradient.of(name, p) for name, p in model.named_parameters()]
        self._exchange = exchange_for(method)
        self._exchange.connect(StackedTransport(ranks))

    def gradients(self, rows: Tensor, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        gradients, losses = map(torch.cat, zip(*self._of_ranks(rows, x, y), strict=True))
        with without_column_scales():
            self._exchange.start(gradients, self._bucket).wait()
        return gradients[:1], losses.mean(0, keepdim=True)

    def bytes(self) -> float:
        runs = [Run(0, size, columns) for _, size, columns in self._bucket]
        rows = sum(run.blocks for run in runs)
        return rows * row_bytes(self._exchange.bits) / self.flat.nbytes

    def state_dict(self) -> State:
        return super().state_dict() | {"residuals": self._exchange.save()}

    def load_state_dict(self, state: State) -> None:
        super().load_state_dict(state)
        self._exchange.load(state["residuals"])
