"""Low-rank messages for one matrix, in plain loops: the oracle of the tests and of ``verify``.

The package multiplies integers in floating point. Here they are int64, which no processor rounds.
"""

import math
from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from consensus_opt.rounds.reference import Messages, Plan

ONE = 2**20  # in fixed point


def train(gradients: Tensor, rank: int) -> Iterator[Tensor]:
    """Yield the workers after each step of SGD from 0; gradients are ``(steps, workers, m, n)``."""
    x = change = torch.zeros_like(gradients[0])
    factors = Factors(x[0], rank)
    for gradient in gradients:
        x = x + change - gradient
        change = factors.exchange(x, pull=1.5)
        yield x


class Factors:
    """The reference copy r of a matrix, and the last mean factors, which give the next bases."""

    def __init__(self, r: Tensor, rank: int) -> None:
        self.r = r.clone()
        self.left = torch.zeros(rank, r.shape[0], dtype=torch.int64)
        self.right = torch.zeros(rank, r.shape[1], dtype=torch.int64)

    def exchange(self, x: Tensor, pull: float) -> Tensor:
        """Send the factors of each worker's ``x_m - r``; move r, and return the change of x."""
        bases = orthonormal(self.left), orthonormal(self.right)
        u, v = (integers * units for integers, units in bases)
        sent = []
        for x_m in x:
            left = v @ (x_m - self.r).T
            right = u @ (x_m - self.r) - (u @ left.T) @ v
            sent.append(torch.cat([left.flatten(), right.flatten()]))
        mean, changes = average(torch.stack(sent))
        self.r += expand(*self.split(mean), *bases)
        self.left, self.right = (rounded_rows(factor)[0] for factor in self.split(mean))
        return torch.stack([expand(*self.split(pull * factor), *bases) for factor in changes])

    def split(self, values: Tensor) -> tuple[Tensor, Tensor]:
        """Return the two factors in a message."""
        middle = self.left.numel()
        return values[:middle].view_as(self.left), values[middle:].view_as(self.right)


def average(sent: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean of the quantized rows, and its difference from each of them.

    Two workers send one bit for each value. More send two, and scale up their quantized mean.
    """
    is_pair = len(sent) == 2
    messages = Messages(torch.zeros_like(sent), [sent.shape[1]])
    bits = torch.full([sent.shape[1]], 1 if is_pair else 2)
    changes = messages.exchange(sent, bits, Plan(parts=1, waits=0, pull=1.0, mean_gain=1.0))
    mean = messages.r[0]
    return (mean, changes) if is_pair else (1.12 * mean, changes + 0.12 * mean)


def expand(
    left: Tensor, right: Tensor, u: tuple[Tensor, Tensor], v: tuple[Tensor, Tensor]
) -> Tensor:
    """Return ``left^T V + U^T right``, with the factors rounded to multiples of a power of two."""
    (u_integers, u_units), (v_integers, v_units) = u, v
    left, right = left * v_units, right * u_units
    _, exponent = math.frexp(max(float(left.abs().max()), float(right.abs().max()), 1e-30))
    unit = 2.0**exponent / 128
    left, right = ((factor / unit).round().long().clamp(max=127) for factor in (left, right))
    return (left.T @ v_integers + u_integers.T @ right) * unit


def orthonormal(factor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the rows after a dither and 5 Newton-Schulz iterations, as integers and units."""
    dither = torch.from_numpy(np.random.RandomState(0).choice([-4, 4], factor.shape))
    a = factor.clamp(-123, 123) + dither
    gram = a @ a.T
    lengths = torch.tensor([round(math.sqrt(square)) for square in gram.diagonal().tolist()])
    cosines = divided(ONE * gram, torch.outer(lengths, lengths))
    largest = int(cosines.abs().sum(1).max())
    current = divided(ONE * cosines, largest)
    identity = torch.eye(len(a), dtype=torch.int64)
    w = ONE * identity
    for gain in 1.688, 1.621, 1.467, 1.223, 1.041:
        cubic = (gain * gain * gain / 2 * current.double()).round().long()
        step = round(1.5 * gain * ONE) * identity - cubic
        current = divided(divided(step @ current, ONE) @ step.T, ONE)
        w = divided(step @ w, ONE)
    w = (w.double() / (lengths * round(math.sqrt(ONE * largest)))).float()
    high, high_units = rounded_rows(w)
    low, low_units = rounded_rows(w - high * high_units)
    return rounded_rows(high @ a * high_units + low @ a * low_units)


def rounded_rows(values: Tensor) -> tuple[Tensor, Tensor]:
    """Return each row as integers up to 127, and its unit."""
    units = (values.abs().amax(1, keepdim=True) * (1 / 127)).clamp(min=1e-30)
    return (values / units).round().long(), units


def divided(integers: Tensor, by: Tensor | int) -> Tensor:
    """Return the nearest integers to the quotients."""
    return (integers.double() / by).round().long()
