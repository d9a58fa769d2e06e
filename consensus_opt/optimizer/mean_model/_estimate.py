"""With ``exact_mean=False``, the mean model is formed from one compressed exchange.

That is accurate while the workers are close to the compressor's reference, which a load or another
write of the script can change. So each tensor's estimate is checked against the exact mean of a
sample, and a tensor that fails is left for the all-reduce in full precision.

A tensor fails if its estimate is further from the exact mean than the workers are, or has lost a
zero. ``synchronize()``, the measures of sharpness and nodes that join an elastic job always get the
exact mean.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress

import torch
from torch import Tensor

from consensus_opt.methods.tuning import MAX_BITS
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.compressors.one_bit import OneBit
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.transport import Transport

_SAMPLE = 256
"""So many values of each tensor give a norm to within about 5 %."""


@torch.inference_mode(False)  # a loaded reference may move to the GPU here, and rounds write it
@torch.no_grad()
def write_estimates(keeper: Keeper) -> set[int]:
    """Write the accurate estimates to the parameters, and return the ids of those; collective."""
    context = keeper.context
    # Shards that hold the same tensor could get different estimates of it.
    if context.transport.size == 1 or context.shards_overlap:
        return set()
    x = context.participants(keeper.state.moved).x
    x.load()
    compressor = keeper.state.model_compressor
    if not isinstance(compressor, OneBit):  # other ranks may have one, and wait for this rank
        compressor = OneBit()
    estimates = compressor.estimate_mean(context.transport, x, MAX_BITS)
    if not estimates:
        return set()
    is_accurate = _check(context.transport, x, estimates)
    for row, estimate in compress(zip(x.rows, estimates, strict=True), is_accurate):
        row.copy_(estimate)
    x.store()
    return set(map(id, compress(x.tensors, is_accurate)))


def _check(transport: Transport, x: Buckets, estimates: Sequence[Tensor]) -> list[float]:
    """Tell for each tensor whether its estimate is closer to the mean than the workers are.

    It also has to keep zeros, and infinite values are not sent. All ranks get the same answer.
    """
    gathered = transport.gather(_sample(x.rows).flatten(-2))
    workers = gathered.view(transport.size, -1, _SAMPLE).double()
    mean = workers.mean(0)
    estimate = _sample(estimates).view(-1, *mean.shape)[0]
    is_close = (estimate - mean).square().sum(-1) <= (workers - mean).square().mean(0).sum(-1)
    keeps_zeros = ((workers != 0).any(0) | (estimate == 0)).all(-1)
    is_finite = torch.stack([row.sum(dtype=torch.float32).isfinite().cpu() for row in x.rows])
    verdicts = (is_close & keeps_zeros & is_finite).tolist()
    for level in transport.levels():
        of_ranks = gather_numbers(level, verdicts)
        verdicts = of_ranks.all(0).tolist()
    return verdicts


def _sample(rows: Sequence[Tensor]) -> Tensor:
    """Return values at the same places on all ranks, in the shape ``batch + (rows, _SAMPLE)``."""
    generator = torch.Generator("cpu").manual_seed(0)
    shape = (*rows[0].shape[:-1], len(rows), _SAMPLE)
    sample = torch.zeros(shape, dtype=torch.float32, device="cpu")
    for row, values in zip(rows, sample.unbind(-2), strict=True):
        if row.numel():
            places = torch.randint(row.shape[-1], (_SAMPLE,), generator=generator, device="cpu")
            values.copy_(row.index_select(-1, places.to(row.device)))
    return sample
