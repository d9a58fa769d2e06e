"""The quantizer of gradients in plain operations: 64 values become 64 codes and one scale.

With ``L = 7`` for 4 bits and ``L = 127`` for 8, a block ``g`` with the residual ``e`` is sent as::

    scale = max |g| / L, rounded up to bf16
    v     = g / scale + clamp(e / scale, -1, 1)
    code  = clamp(round(v), -L, L)
    e     = (v - code) scale

So the residual (error feedback) moves a value by at most one level, however large the gradient was
that left it: a spike which the script has clipped, or one with another loss scale. Where ``g`` is
0, the code is 0 and ``e`` stays. A block with inf or NaN has the scale NaN, and keeps all of ``e``.

A row of a message holds the codes in two's complement, the first in the lowest bits, and then the
scale. A code times a scale is exact in fp32, so every device decodes to the same bits, with or
without fused multiply-adds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

BLOCK = 64
"""Number of values that share one scale."""
MIN_SCALE = 2.0**-116
"""Even 1/1024 of it is a normal number, so a mean does not depend on whether a CPU flushes."""
MAX_SCALES = {4: 145 * 2.0**118, 8: 2.0**121}
"""By bits, the largest scale whose levels are all finite in bf16."""
_CPU_ROWS, _GPU_ROWS = 1 << 11, 1 << 16
"""The blocks of a chunk: a CPU keeps them in its cache, and a GPU needs few launches."""


def row_bytes(bits: int) -> int:
    """Return the size of a block in a message."""
    return BLOCK * bits // 8 + 2


def mean_factors(count: int) -> tuple[float, float]:
    """Split ``1 / count``: a power of two, which keeps a sum from overflowing, and the rest."""
    power = 1 << (count - 1).bit_length()
    return 1 / power, power / count


class _Chunk(NamedTuple):
    """Consecutive rows of a message, and where each run lies in ``flat`` and in these blocks."""

    rows: slice
    places: list[tuple[slice, slice]]

    def view(self, flat: Tensor) -> Tensor | None:
        """Return the blocks without a copy, if they are whole and follow each other."""
        (in_flat, in_blocks), *others = self.places
        return None if others or in_blocks.stop % BLOCK else flat[in_flat].view(-1, BLOCK)

    def read(self, flat: Tensor) -> Tensor:
        if (blocks := self.view(flat)) is None:
            blocks = flat.new_zeros(self.rows.stop - self.rows.start, BLOCK)
            in_flat, in_blocks = self._runs(flat, blocks.view(-1))
            torch._foreach_copy_(in_blocks, in_flat)
        return blocks

    def write(self, blocks: Tensor, flat: Tensor) -> None:
        if (view := self.view(flat)) is None:
            torch._foreach_copy_(*self._runs(flat, blocks.to(flat.dtype).view(-1)))
        else:
            view.copy_(blocks)

    def _runs(self, flat: Tensor, values: Tensor) -> tuple[list[Tensor], list[Tensor]]:
        return [flat[at] for at, _ in self.places], [values[at] for _, at in self.places]


class Codec:
    """Encodes and decodes some runs of a flat tensor; the host never waits for a GPU.

    A residual is fp32 of shape ``(rows, BLOCK)``, and a message is uint8 of shape ``(rows,
    row_bytes(bits))``. Both are contiguous, and a message begins at an even address.

    Args:
        bits: 4 or 8 for each value.
        runs: The start and length of disjoint runs, in the order of the message. Each is cut into
            blocks from its start, and zeros fill its last block.
        device: Where the tensors are.
    """

    def __init__(self, bits: int, runs: Sequence[tuple[int, int]], device: torch.device) -> None:
        self.bits = bits
        self.rows = sum(-(-length // BLOCK) for _, length in runs)
        self._chunks = list(_chunks(runs, _CPU_ROWS if device.type == "cpu" else _GPU_ROWS))

    @torch.no_grad()
    def encode(
        self, flat: Tensor, residual: Tensor, message: Tensor, sums: Tensor | None = None
    ) -> None:
        """Write the runs of ``flat`` to ``message``, and update the residual.

        The two values of ``sums`` grow by the squared norms of the rounding error and of the
        gradient, over the finite blocks.
        """
        for chunk in self._chunks:
            values = _in_fp32(chunk.read(flat))
            _encode(values, self.bits, residual[chunk.rows], message[chunk.rows], sums)

    def average(self, received: Tensor, residual: Tensor, message: Tensor) -> None:
        """Encode the mean of the messages that are stacked in ``received``."""
        for rows, _ in self._chunks:
            _encode(_mean(received[:, rows], self.bits), self.bits, residual[rows], message[rows])

    @torch.no_grad()
    def decode(self, received: Tensor, flat: Tensor) -> None:
        """Write the mean of the messages that are stacked in ``received`` to the runs."""
        for chunk in self._chunks:
            in_place = chunk.view(flat) if flat.dtype == torch.float32 else None
            mean = _mean(received[:, chunk.rows], self.bits, in_place)
            if flat.dtype == torch.float16:  # a scale was rounded up
                mean.clamp_(torch.finfo(flat.dtype).min, torch.finfo(flat.dtype).max)
            if in_place is None:
                chunk.write(mean, flat)


def _chunks(runs: Sequence[tuple[int, int]], most: int) -> Iterator[_Chunk]:
    """Cut the runs into chunks of ``most`` blocks, and a smaller last one."""
    first, filled, places = 0, 0, list[tuple[slice, slice]]()
    for start, stop in _joined(runs):
        while start < stop:
            size = min(stop - start, (most - filled) * BLOCK)
            places.append((slice(start, start + size), slice(at := filled * BLOCK, at + size)))
            start, filled = start + size, filled - (-size // BLOCK)
            if filled == most:
                yield _Chunk(slice(first, first + most), places)
                first, filled, places = first + most, 0, []
    if places:
        yield _Chunk(slice(first, first + filled), places)


def _joined(runs: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the starts and stops. A run that directly follows whole blocks is joined to them."""
    joined: list[tuple[int, int]] = []
    for start, length in runs:
        follows = joined and joined[-1][1] == start and (start - joined[-1][0]) % BLOCK == 0
        joined.append((joined.pop()[0] if follows else start, start + length))
    return joined


def _in_fp32(values: Tensor) -> Tensor:
    if values.dtype == torch.float64:  # what is finite stays so, and inf becomes NaN
        largest = torch.finfo(torch.float32).max
        values = values.clamp(-largest, largest).add_(values * 0)
    return values.float()


def _encode(
    values: Tensor, bits: int, residual: Tensor, message: Tensor, sums: Tensor | None = None
) -> None:
    levels = 2 ** (bits - 1) - 1
    wanted = values.abs()
    largest = wanted.amax(1, keepdim=True)
    scale = largest.div(torch.full_like(largest, levels))  # a GPU would multiply by 1 / levels
    scale.nan_to_num_(0.0).clamp_(MIN_SCALE, MAX_SCALES[bits])
    scale.view(torch.int32).add_(0xFFFF).bitwise_and_(-0x10000)
    sent_scale = torch.where(largest < torch.inf, scale, torch.nan)
    torch.div(values, sent_scale, out=wanted).nan_to_num_(0.0)
    if sums is not None:
        sums[1].add_(_squared_norm(wanted, scale, sums.dtype))
    is_sent = torch.ne(wanted, 0, out=torch.empty_like(wanted))  # masks of floats are much faster
    codes = torch.div(residual, scale).clamp_(-1, 1)
    wanted.addcmul_(codes, is_sent)
    torch.round(wanted, out=codes).clamp_(-levels, levels)
    error = wanted.sub_(codes)
    if sums is not None:
        sums[0].add_(_squared_norm(error, scale, sums.dtype))
    residual.addcmul_(residual, is_sent, value=-1).add_(error.mul_(scale))
    _pack(codes, bits, message[:, :-2].view(torch.int8))
    message[:, -2:].view(torch.int16).copy_(sent_scale.view(torch.int32) >> 16)


def _squared_norm(levels: Tensor, scale: Tensor, dtype: torch.dtype) -> Tensor:
    norms = torch.linalg.vector_norm(levels, dim=1, keepdim=True).to(dtype).mul_(scale)
    return torch.sum(norms.square_())


def _mean(received: Tensor, bits: int, out: Tensor | None = None) -> Tensor:
    """Decode messages, and add them in their order."""
    before, after = mean_factors(len(received))
    scales = received[..., -2:].view(torch.bfloat16).float().mul_(before)
    codes = received[..., :-2].view(torch.int8)
    first = _unpack(codes[0], bits)
    total = torch.mul(first, scales[0], out=first if out is None else out)
    for sender in range(1, len(received)):
        total.addcmul_(_unpack(codes[sender], bits), scales[sender])
    return total if after == 1 else total.mul_(after)


def _pack(codes: Tensor, bits: int, out: Tensor) -> None:
    if bits == 4:
        pairs = codes.to(torch.int8).view(torch.int16).bitwise_and_(0x0F0F)
        codes = pairs.bitwise_or_(pairs >> 4)
    out.copy_(codes)


def _unpack(codes: Tensor, bits: int) -> Tensor:
    if bits == 4:
        pairs = codes.view(torch.uint8).to(torch.int16)
        pairs.bitwise_or_(pairs << 4).bitwise_and_(0x0F0F).bitwise_xor_(0x0808)
        codes = pairs.view(torch.int8).sub_(8)
    return codes.float()
