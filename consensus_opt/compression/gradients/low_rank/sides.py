"""Lays the rows and the columns of many matrices along one axis, so that one operation serves all.

A matrix has two *sides*, its rows and its columns. Each row and each column gets one *place*, which
is an index on the axis. Each side is padded to whole *chunks* of ``CHUNK`` places. A tensor of the
shape ``(rank, length)`` then holds ``rank`` vectors for each side of each matrix.
"""

from collections.abc import Sequence
from itertools import accumulate, chain

import numpy as np
import torch
from torch import Tensor

from consensus_opt.transports.tensors import start_copy_to_device

CHUNK = 32


def padded(size: int) -> int:
    """Return the number of places that a side of this size takes, with its padding."""
    return -(-size // CHUNK) * CHUNK


class Sides:
    """The sides of matrices with these shapes. Matrix ``i`` has the sides ``2 i`` and ``2 i + 1``.

    Attributes:
        length: The length of the axis.
        starts: The first place of each side.
        sizes: The size of each side without its padding, in fp32 on the device.
        of_chunk: The side to which each chunk belongs.
    """

    def __init__(self, shapes: Sequence[tuple[int, int]], device: torch.device) -> None:
        self.shapes = shapes
        self._sizes = list(chain(*shapes))
        self.device = device
        self.count = len(self._sizes)
        *self.starts, self.length = accumulate(map(padded, self._sizes), initial=0)
        chunks = [padded(size) // CHUNK for size in self._sizes]
        self.of_chunk = start_copy_to_device(np.repeat(np.arange(self.count), chunks), device)
        self.sizes = start_copy_to_device(np.array(self._sizes, np.float32), device)

    def rows(self, matrix: int) -> slice:
        """Return the places of a matrix's rows."""
        return self._places(2 * matrix)

    def columns(self, matrix: int) -> slice:
        """Return the places of a matrix's columns."""
        return self._places(2 * matrix + 1)

    def _places(self, side: int) -> slice:
        return slice(self.starts[side], self.starts[side] + self._sizes[side])

    def chunks(self, matrix: int, rank: int) -> np.ndarray:
        """Return the numbers of the chunks that hold a matrix's vectors, vector after vector."""
        first = self.starts[2 * matrix] // CHUNK
        end = padded(self.columns(matrix).stop) // CHUNK
        vectors = np.arange(rank)[:, None] * (self.length // CHUNK)
        return (vectors + np.arange(first, end)).ravel()

    def sum(self, of_chunks: Tensor) -> Tensor:
        """Sum a tensor with a row for each chunk to one with a row for each side.

        The order of the terms is not fixed, so only sums of integers are the same on all ranks.
        """
        sums = of_chunks.new_zeros(self.count, *of_chunks.shape[1:])
        return sums.index_add_(0, self.of_chunk, of_chunks)

    def largest(self, of_chunks: Tensor) -> Tensor:
        """Replace each chunk's row by the maximum over the chunks of its side.

        ``of_chunks`` has the shape ``(chunks, k)``, and no negative values.
        """
        sides = self.of_chunk[:, None].expand_as(of_chunks)
        largest = of_chunks.new_zeros(self.count, of_chunks.shape[1])
        return self.spread(largest.scatter_reduce_(0, sides, of_chunks, "amax"))

    def spread(self, of_sides: Tensor) -> Tensor:
        """Expand a tensor with a row for each side to one with a row for each chunk."""
        return of_sides.index_select(0, self.of_chunk)


def in_chunks(vectors: Tensor) -> Tensor:
    """View vectors of the shape ``(rank, length)`` as ``(chunks, rank, CHUNK)``."""
    return torch.unflatten(vectors, 1, (-1, CHUNK)).transpose(0, 1)
