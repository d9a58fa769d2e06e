"""The round of SparseLoCo (Sarfi et al., arXiv 2508.15706), which is a rival behind far links.

Each worker adds its local steps to an error buffer, and sends the largest entries of each tile of
that buffer in 2 bits. All workers subtract the average of these messages, times an outer learning
rate, from the shared weights, and continue from there. As in the authors' code, an entry is
averaged over the workers that have sent it.
"""

import math
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import Tensor

_DECAY = 0.95
_SIDE = 64
_CODES = 4
BITS = 14
"""An entry has 12 bits for its place in the tile, and 2 bits for its code."""


def coded_bits(density: float) -> float:
    """Return the bits of an entry if the places in a tile were coded at their entropy."""
    size = _SIDE * _SIDE
    kept = round(density * size)
    return math.log2(math.comb(size, kept)) / kept + math.log2(_CODES)


class Tiles:
    """The tiles of a tensor. A vector counts as one row, and a convolution is flattened.

    Attributes:
        kept: The number of entries that a worker sends of each tile.
        entries: Their number in all tiles.
    """

    def __init__(self, tensor: Tensor, density: float) -> None:
        rows = len(tensor) if tensor.ndim > 1 else 1
        columns = tensor.numel() // rows
        height, width = _side(rows), _side(columns)
        self._grid = rows // height, height, columns // width, width
        indices = self._cut(torch.arange(tensor.numel()))
        self._corners = indices[:, :1].clone()
        self._offsets = indices[0].clone()
        self.kept = max(1, round(density * height * width))
        self.entries = self.kept * len(indices)

    def largest(self, tensor: Tensor) -> Tensor:
        """Return the places of each tile's entries with the largest magnitudes."""
        return self._cut(tensor).abs().topk(self.kept, sorted=False).indices.flatten()

    def indices(self, places: Tensor) -> Tensor:
        """Return the indices in the flattened tensor, given places as `largest` returns them."""
        return (self._corners + self._offsets[places.view(-1, self.kept)]).flatten()

    def _cut(self, tensor: Tensor) -> Tensor:
        return tensor.view(self._grid).transpose(1, 2).flatten(2).flatten(0, 1)


class SparseLoCo:
    """One worker. In a round, all workers pass the results of all their `send` to `receive`.

    Args:
        parameters: The worker's weights, which have to start equal on all workers.
        density: The share of each tile that a message has.
        outer_lr: The factor on the average of the messages.
    """

    def __init__(self, parameters: Iterable[Tensor], density: float, outer_lr: float) -> None:
        self._weights = [each.detach() for each in parameters]
        self.shared = [each.clone(memory_format=torch.contiguous_format) for each in self._weights]
        self._errors = [torch.zeros_like(each) for each in self.shared]
        self._tiles = [Tiles(each, density) for each in self.shared]
        self._outer_lr = outer_lr

    def send(self) -> Tensor:
        """Return the bytes of the message, which has all tensors' levels and then their entries."""
        tensors = zip(self._weights, self.shared, self._errors, self._tiles, strict=True)
        all_levels, entries = [], []
        for weights, shared, error, tiles in tensors:
            error.mul_(_DECAY).add_(shared - weights)
            places = tiles.largest(error)
            indices = tiles.indices(places)
            codes, levels = _quantize(error.take(indices))
            error.view(-1).index_add_(0, indices, levels[codes], alpha=-1)
            all_levels.append(levels)
            entries.append(places * _CODES + codes)
        return torch.cat([torch.cat(all_levels).view(torch.uint8), _pack(torch.cat(entries))])

    def receive(self, messages: Sequence[Tensor]) -> None:
        """Move the shared weights by the average of the messages, and continue from them."""
        by_tensor = zip(*map(self._decode, messages), strict=True)
        for weights, shared, sent in zip(self._weights, self.shared, by_tensor, strict=True):
            indices, values = map(torch.cat, zip(*sent, strict=True))
            senders = indices.bincount()[indices]
            shared.view(-1).index_add_(0, indices, values / senders, alpha=-self._outer_lr)
            weights.copy_(shared)

    def _decode(self, message: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Return the indices and the values that a message has for each tensor."""
        header = len(self._tiles) * _CODES * torch.float32.itemsize
        all_levels = message[:header].view(torch.float32).split(_CODES)
        entries = _unpack(message[header:]).split([each.entries for each in self._tiles])
        return [
            (tiles.indices(own // _CODES), levels[own % _CODES])
            for tiles, levels, own in zip(self._tiles, all_levels, entries, strict=True)
        ]


def _side(length: int) -> int:
    """Return the largest divisor of a length that does not exceed a tile's usual side."""
    return max(each for each in range(1, _SIDE + 1) if length % each == 0)


def _quantize(values: Tensor) -> tuple[Tensor, Tensor]:
    """Return the code of each value, and for each code the mean of its values."""
    scores = (values - values.mean()) / (1.5 * values.std(correction=0))
    codes = (scores.nan_to_num() + 2).round().clamp(0, _CODES - 1).long()
    sums = codes.bincount(values, minlength=_CODES)
    return codes, sums / codes.bincount(minlength=_CODES).clamp(min=1)


def _pack(entries: Tensor) -> Tensor:
    bits = np.unpackbits(entries.numpy().astype(">u2").view(np.uint8)).reshape(-1, 16)
    return torch.from_numpy(np.packbits(bits[:, -BITS:]))


def _unpack(packed: Tensor) -> Tensor:
    count = 8 * len(packed) // BITS
    bits = np.zeros((count, 16), np.uint8)
    bits[:, -BITS:] = np.unpackbits(packed.numpy(), count=count * BITS).reshape(count, BITS)
    return torch.from_numpy(np.packbits(bits).view(">u2").astype(np.int64))
