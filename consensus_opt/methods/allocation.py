"""Divides the bits of a message among the parts of the model, by the energy of their updates.

SGD's update is proportional to the gradient, which is very uneven: the consensus distance that
costs loss lies in few tensors. A part's bit rate is proportional to the root mean square of its
update, between a floor and ``MAX_BITS``. It earns that much credit in each step, and spends whole
bits.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from consensus_opt.methods import tuning
from consensus_opt.topology.mixing_matrix import Matrix

_BIT = 1024
"""Credit is an integer, so that ranks cannot round it differently."""
_FIRST_CREDIT = tuple(part * 633 % _BIT for part in range(tuning.ALLOCATED_PARTS))
"""Staggered by the golden ratio: parts of the same rate take turns."""


class Allocation(NamedTuple):
    """For each part the bits a value in the next message, and the credit that is left.

    ``mean`` is that message's size, in exchanges of the whole model in one bit.
    """

    bits: tuple[int, ...] = ()
    credit: tuple[int, ...] = ()
    mean: float = 1.0

    @classmethod
    def even(cls, bits: int) -> Allocation:
        """Return the same bits for all values."""
        return cls((bits,) * (bits > 1), mean=bits)

    def next(self, mean: float, energies: Matrix, sizes: Matrix, cap: float) -> Allocation:
        """Return the allocation of the next step.

        Args:
            mean: The bits a value, over all parts and many steps.
            energies: Of each part, the mean square of its update.
            sizes: Of each part, its bytes in one bit a value.
            cap: On the bytes of the message.
        """
        total = math.fsum(sizes) or 1.0
        rates = energies**tuning.ALLOCATION_POWER
        for _ in range(8):  # what the limits take from some parts goes to the others
            rates = rates * (mean * total / (math.fsum(rates * sizes) or 1.0))
            rates = rates.clip(mean * tuning.MIN_RATE, tuning.MAX_BITS)
        credit = np.add(self.credit or _FIRST_CREDIT, np.rint(rates * _BIT).astype(int))
        credit = credit.clip(max=(tuning.MAX_BITS + 1) * _BIT - 1)
        bits = credit // _BIT
        while (size := math.fsum(bits * sizes)) > cap:  # the part with the least claim waits
            bits[np.where(bits * sizes > 0, credit - bits * _BIT, np.inf).argmin()] -= 1
        credit -= bits * _BIT
        return Allocation(tuple(bits.tolist()), tuple(credit.tolist()), size / total)
