"""Adam on a table whose columns are not standardized, on four stacked workers."""

from typing import NamedTuple

import torch
from torch import Tensor, nn

from benchmarks.common.store import Run
from benchmarks.common.unscaled import WITHOUT_COLUMNS, without_column_scales
from benchmarks.quality.runs import DDP, EIGHT_BITS, FOUR_BITS, recipe
from consensus_opt import ConsensusOptimizer, StackedTransport

WORKERS = 4
STEPS = 200
BATCH = 256
METHODS = DDP, FOUR_BITS, WITHOUT_COLUMNS, EIGHT_BITS
SEEDS = 3, 4


class Table(NamedTuple):
    """A regression on tabular inputs with one linear layer.

    Attributes:
        units: The scale of each input.
        is_transposed: The weight has a row for each input, as in Hugging Face's `Conv1D`.
        has_own_rates: Each input's learning rate is divided by its unit. Without that, DDP itself
            fails with units above 1,000.
    """

    units: Tensor
    outputs: int = 32
    is_transposed: bool = False
    has_own_rates: bool = False


def _spread(inputs: int, largest: float) -> Tensor:
    """Return a unit for each input, drawn log-uniformly between 1 and `largest`."""
    return largest ** torch.rand(inputs, generator=torch.Generator().manual_seed(0))


TABLES = {
    "64 inputs, every eighth 100 times as large": Table(torch.tensor([100.0, *[1] * 7] * 8)),
    "256 inputs, units up to 1,000": Table(_spread(256, 1e3)),
    "units up to 100,000, with own rates": Table(_spread(256, 1e5), has_own_rates=True),
    "units up to 10,000,000, with own rates": Table(_spread(256, 1e7), has_own_rates=True),
    **{
        f"transposed, 256 x {outputs}, units up to 1,000": Table(
            _spread(256, 1e3), outputs, is_transposed=True
        )
        for outputs in (16, 32, 64, 100)
    },
}


def train(name: str, method: str, seed: int) -> Run:
    """Return the held-out loss of a linear layer, and the logged error."""
    if method == WITHOUT_COLUMNS:
        with without_column_scales():
            return train(name, FOUR_BITS, seed) | {"method": method}
    torch.manual_seed(seed)
    units, outputs, is_transposed, has_own_rates = TABLES[name]
    of_inputs = torch.ones_like(units) if has_own_rates else units
    truth = torch.randn(len(units), outputs) / len(units) ** 0.5
    shape = truth.shape if is_transposed else truth.T.shape
    weight = nn.Parameter(torch.zeros(WORKERS, *shape))

    def loss(count: int) -> Tensor:
        x = torch.randn(WORKERS, count // WORKERS, len(units))
        y = x @ truth + 0.3 * torch.randn(*x.shape[:2], outputs)
        matrix = weight if is_transposed else weight.mT
        return (x * of_inputs @ matrix - y).square().mean()

    optimizer = torch.optim.Adam([weight], lr=3e-3)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    if method != DDP:
        optimizer = ConsensusOptimizer(
            optimizer, recipe(method), transport=StackedTransport(WORKERS)
        )
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss(BATCH).backward()
        if has_own_rates:
            weight.grad.mul_(units)
        if method == DDP:
            weight.grad[:] = weight.grad.mean(0)
        optimizer.step()
        schedule.step()
    error = 0.0 if method == DDP else optimizer.summary()["quantization_error"]
    found = {"loss": round(loss(4096).item(), 4), "logged error": round(error, 3)}
    return {"task": name, "method": method, "seed": seed, **found}
