"""With ``exact_mean=False``, the mean model is formed from one compressed exchange.

The estimate is accurate while the workers are close to the compressor's reference, the weights from
which it sends differences. A load or another write of the script can move them away. So the ranks
share a sample of each tensor. They check each tensor's estimate against the sample, and a tensor
that fails is left for the all-reduce in full precision. A method for far links first rehearses the
exchange on the sample, to find the fewest bits that are good enough.

A tensor fails if its estimate is further from the exact mean than the workers are, or has lost a
zero. A script's ``synchronize()``, the measures of sharpness and nodes that join an elastic job
always get the exact mean.
"""

from collections.abc import Sequence
from itertools import compress

import torch
from torch import Tensor

from consensus_opt.compression.parameters.one_bit import OneBit
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.methods.tuning import MAX_BITS
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.stacked import StackedTransport
from consensus_opt.transports.transport import Transport

_SAMPLE = 256
"""The number of values sampled from each tensor, which gives a norm to within about 5 %."""
_GOOD_ENOUGH = 0.5
"""With fewer than ``MAX_BITS``, the error may be at most this share of the workers' distance."""
_FULL_BITS = 32


@torch.inference_mode(False)  # a loaded reference may move to the GPU here, and rounds write it
@torch.no_grad()
def write_estimates(worker: Rounds) -> set[int]:
    """Write the estimate of the mean to each parameter for which it is accurate; collective.

    The result has the ids of the parameters that were written.
    """
    context = worker.context
    transport = context.transport
    # Shards that hold the same tensor could get different estimates of it.
    if transport.size == 1 or context.shards_overlap:
        return set()
    x = context.participants(worker.state.moved).x
    if not x.rows:
        return set()
    x.load()
    compressor = worker.state.model_compressor
    if not isinstance(compressor, OneBit):  # other ranks may have one, and wait for this rank
        compressor = OneBit()
    gathered = transport.gather(_sample(x.rows).flatten(-2))
    workers = gathered.view(transport.size, -1, _SAMPLE)
    bits = MAX_BITS
    if context.method.is_for_far_links:
        bits = _agreed_bits(transport, x, workers, compressor.reference(x))
    estimates = compressor.estimate_mean(transport, x, bits) if bits else []
    if not estimates:
        return set()
    is_accurate = _check(transport, x, workers, estimates)
    for row, estimate in compress(zip(x.rows, estimates, strict=True), is_accurate):
        row.copy_(estimate)
    x.store()
    return set(map(id, compress(x.tensors, is_accurate)))


def _agreed_bits(
    transport: Transport, x: Buckets, workers: Tensor, reference: Sequence[Tensor] | None
) -> int:
    """Return the most bits that any rank asks for, or 0 if any rank prefers the exact mean."""
    bits = 0
    if reference is not None:
        sizes = torch.tensor([row.shape[-1] for row in x.rows], dtype=torch.float64, device="cpu")
        bits = _cheapest_bits(workers, _first_sample(reference), sizes)
    for level in transport.levels():
        of_ranks = gather_numbers(level, [bits])
        bits = int(of_ranks.max()) if of_ranks.all() else 0
    return bits


def _cheapest_bits(workers: Tensor, reference: Tensor, sizes: Tensor) -> int:
    """Return the bits per value with which the fewest bytes are sent; 0 stands for fp32.

    The cost includes the tensors whose estimate would fail, and which are then sent in fp32.
    """
    costs = {0: _FULL_BITS * float(sizes.sum())}
    for bits in range(1, MAX_BITS + 1):
        errors, distances, kept = _errors(workers, _rehearsal(workers, reference, bits))
        error, distance = (each[kept] @ sizes[kept] for each in (errors, distances))
        if bits == MAX_BITS or error <= _GOOD_ENOUGH**2 * distance:
            costs[bits] = bits * float(sizes.sum()) + _FULL_BITS * float(sizes[~kept].sum())
    return min(costs, key=costs.__getitem__)


def _rehearsal(workers: Tensor, reference: Tensor, bits: int) -> Tensor:
    """Simulate the exchange on the samples, and return its estimate of their mean.

    The sample of each tensor is one block of the codec.
    """
    stacked = StackedTransport(len(workers))
    x = Buckets([reference.flatten().repeat(len(workers), 1)], stacked.batch)
    compressor = OneBit()
    compressor.encode(stacked, x, Part(), None)  # this takes the values as its reference
    x.rows[0].copy_(workers.flatten(1))
    (estimate,) = compressor.estimate_mean(stacked, x, bits)
    return estimate[0].view_as(reference)


def _errors(workers: Tensor, estimate: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Compare the sample of an estimate with those of all workers, for each tensor.

    Return the estimate's mean squared error, the workers' mean squared distance from their mean,
    and whether the estimate is accurate.
    """
    workers = workers.double()
    mean = workers.mean(0)
    error = (estimate - mean).square().mean(-1)
    distance = (workers - mean).square().mean((0, -1))
    keeps_zeros = ((workers != 0).any(0) | (estimate == 0)).all(-1)
    return error, distance, (error <= distance) & keeps_zeros


def _check(
    transport: Transport, x: Buckets, workers: Tensor, estimates: Sequence[Tensor]
) -> list[float]:
    """Tell for each tensor whether its estimate is accurate; all ranks get the same answer.

    Infinite values are not sent, so a tensor that has some fails.
    """
    is_finite = torch.stack([row.sum(dtype=torch.float32).isfinite().cpu() for row in x.rows])
    *_, is_accurate = _errors(workers, _first_sample(estimates))
    verdicts = (is_accurate & is_finite).tolist()
    for level in transport.levels():
        of_ranks = gather_numbers(level, verdicts)
        verdicts = of_ranks.all(0).tolist()
    return verdicts


def _first_sample(rows: Sequence[Tensor]) -> Tensor:
    """Return one sample of values that all stacked workers share, shape ``(rows, _SAMPLE)``."""
    return _sample(rows).view(-1, len(rows), _SAMPLE)[0]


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
