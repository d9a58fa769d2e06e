"""The bases of low-rank messages as 0.7.0 found them, with which its states go on bitwise."""

import math
from collections.abc import Iterator, Sequence
from functools import partial
from unittest import mock

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.parameters import low_rank
from consensus_opt.compression.parameters.factors import Vectors, to_integers
from consensus_opt.rounds.low_rank_reference import ONE, divided


def _orthonormal(factors: Sequence[Tensor]) -> Iterator[Vectors]:
    return (to_integers(torch.stack(list(map(_basis, each)))) for each in factors)


def _basis(factor: Tensor) -> Tensor:
    """Eight Newton-Schulz iterations without gains."""
    a = factor + torch.from_numpy(np.random.RandomState(0).choice([-4, 4], factor.shape))
    gram = a @ a.T
    lengths = gram.diagonal().double().sqrt().round().long()
    cosines = divided(ONE * gram, torch.outer(lengths, lengths))
    root = round(math.sqrt(ONE * int(cosines.abs().sum(1).max())))
    w = round(ONE**2 / root) * torch.eye(len(a), dtype=torch.int64)
    for _ in range(8):
        current = divided(divided(w @ cosines, ONE) @ w.T, ONE)
        w = divided(3 * w - divided(current @ w, ONE), 2)
    return (divided(2**12 * w, lengths) @ a).float() / 2**32


released_bases = partial(mock.patch.object, low_rank, "orthonormal", _orthonormal)
