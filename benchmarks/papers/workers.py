"""Simulated workers that can be saved: those of a method of ours, of DDP and of PowerSGD."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.optim import Optimizer

from benchmarks.common.simulated import OneByOne
from consensus_opt import StackedTransport, local_sgd
from consensus_opt.optimizer.mean_model.batch_norm import batch_norms
from consensus_opt.quantized._codec import row_bytes
from consensus_opt.quantized._columns import Run
from consensus_opt.quantized._exchange import Exchange
from consensus_opt.quantized._layout import Gradient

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
    """`quantized_gradients()`: its workers are identical, so one model stands for all of them."""

    def __init__(self, model: nn.Module, ranks: int, optimizer: MakeOptimizer, bits: int) -> None:
        super().__init__(model, ranks, optimizer)
        self._ranks = ranks
        self._bucket = [Gradient.of(name, p) for name, p in model.named_parameters()]
        self._exchange = Exchange(bits)
        self._exchange.connect(StackedTransport(ranks))

    def gradients(self, rows: Tensor, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        gradients, losses = map(torch.cat, zip(*self._of_ranks(rows, x, y), strict=True))
        self._exchange.start(gradients, self._bucket).wait()
        return gradients[:1], losses.mean(0, keepdim=True)

    def bytes(self) -> float:
        runs = [Run(0, size, columns) for _, size, columns in self._bucket]
        rows = sum(run.blocks + self._exchange.column_scales * run.header_rows for run in runs)
        return rows * row_bytes(self._exchange.bits) / self.flat.nbytes

    def state_dict(self) -> State:
        return super().state_dict() | {"residuals": self._exchange.save()}

    def load_state_dict(self, state: State) -> None:
        super().load_state_dict(state)
        self._exchange.load(state["residuals"])


@cache
def _group_of_one() -> dist.ProcessGroupGloo:
    """Never freed: gloo aborts if a callback of the hook, on gloo's thread, holds it last."""
    return dist.ProcessGroupGloo(dist.HashStore(), 0, 1)


class PowerSGD(DataParallel):
    """DDP with torch's hook for PowerSGD.

    Its messages and its error feedback are linear in each rank's gradient. So the hook of one rank
    with the mean gradient returns what the hooks of all ranks do.
    """

    _SAVED = ("iter", "error_dict", "p_memory_dict", "q_memory_dict")

    def __init__(self, model: nn.Module, ranks: int, optimizer: MakeOptimizer, rank: int) -> None:
        super().__init__(model, ranks, optimizer)
        self._hook = PowerSGDState(_group_of_one(), rank, 2, orthogonalization_epsilon=1e-8)

    def gradients(self, rows: Tensor, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        mean, loss = super().gradients(rows, x, y)
        bucket = SimpleNamespace(  # only DDP can construct a GradBucket
            buffer=lambda: mean[0],
            gradients=lambda: list(self._unflatten(mean[0]).values()),
            index=lambda: 0,
            is_last=lambda: True,
        )
        return powerSGD_hook(self._hook, bucket).wait()[None], loss

    def bytes(self) -> float:
        return power_sgd_bytes(self.model, self._hook.matrix_approximation_rank)

    def state_dict(self) -> State:
        return super().state_dict() | {name: getattr(self._hook, name) for name in self._SAVED}

    def load_state_dict(self, state: State) -> None:
        super().load_state_dict(state)
        for name in self._SAVED:
            setattr(self._hook, name, state[name])


def power_sgd_bytes(model: nn.Module, rank: int) -> float:
    """Return the hook's bytes divided by DDP's: it sends factors where they halve a tensor."""
    sizes = [(p.numel(), rank * (len(p) + p[0].numel())) for p in model.parameters()]
    sent = sum(factors if 2 * factors < whole else whole for whole, factors in sizes)
    return sent / sum(whole for whole, _ in sizes)
