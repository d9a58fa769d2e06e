"""The quantizer of gradients in plain operations: 64 values become 64 codes and one scale.

With ``L = 7`` for 4 bits and ``L = 127`` for 8, a block ``g`` with the residual ``e`` is sent as::

    scale = max |g 2^shift| / L, rounded up to bf16
    step  = scale / 2^shift
    kept  = clamp(e / step, -K, K)
    fed   = clamp(kept, -1, 1)
    v     = g / step + fed
    code  = clamp(round(v), -L, L)
    e     = ((v - code) + (kept - fed)) step

Each value has the shift of its column (see ``columns.py``), and K is ``KEPT_LEVELS``. Without
column scales the shift is 0, and K is 1. So the residual (error feedback) moves a value by at most
one level in a step, and by K levels in all. That holds however large the gradient was that left the
residual, such as a spike which the script has clipped, or a gradient with another loss scale.

Where ``g / step`` is 0, the code is 0 and ``e`` stays. A block with inf or NaN has the scale NaN,
and keeps all of ``e``. A subnormal ``g``, ``e`` or quotient counts as 0, since some GPU kernels
divide that way.

With 2 bits, symmetric codes would use only three of the four levels. So the codes are -2, -1, 0 and
1, and the scale has the sign that gives the block's largest magnitude a negative code. If ``far``
is that magnitude, and ``near`` the largest one of the other sign, then ``|scale| = max(far / 2,
near / 1.5)``. So no value is more than half a level away from a code. Error feedback cannot make
up for a value that stays above the code 1 in every step.

A message has rows of ``row_bytes(bits)`` bytes, run after run. A block's row holds its codes in
two's complement, the first in the lowest bits, and then the scale.

With column scales, each run begins with ``header_rows`` rows, its *header*. In place of codes, a
header row holds unsigned shifts: the j-th shift belongs to the column ``(start - origin + j) %
columns``, up to the end of the last row. In place of a scale, it holds the gradient's largest
exponent, the *top*, as an int16. With 2 bits, each header row is sent as two rows: one with the
lower two bits of its shifts, and one with the upper two.

A code times a step is exact in fp32, so every device decodes bitwise identical values, with or
without fused multiply-adds.
"""

from collections.abc import Iterator, Sequence
from dataclasses import InitVar, dataclass
from functools import cached_property
from itertools import chain, starmap
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import hardshrink

from consensus_opt.compression.gradients.chunks import Chunk, chunks_of
from consensus_opt.compression.gradients.columns import BLOCK as BLOCK
from consensus_opt.compression.gradients.columns import KEPT_LEVELS, MAX_SHIFT, Header, Run, merged
from consensus_opt.compression.gradients.headers import ColumnFactors, ColumnShifts

MIN_STEP = 2.0**-116
"""The smallest distance between two levels.

Even 1/1024 of it is a normal number, so a mean does not depend on whether a CPU flushes subnormal
numbers to zero.
"""
MAX_SUBNORMAL = 2.0**-126 - 2.0**-149
MAX_SCALES = {2: 255 * 2.0**119, 4: 145 * 2.0**118, 8: 2.0**121}
"""For each number of bits, the largest scale whose levels are all finite in bf16."""
_CPU_ROWS = 1 << 11
"""The number of blocks in a chunk on a CPU, which should fit into its cache."""
_GPU_ROWS = 1 << 16
"""The number of blocks in a chunk on a GPU, where larger chunks need fewer kernel launches."""


def row_bytes(bits: int) -> int:
    """Return the bytes of one block in a message: its codes, and two bytes for its scale."""
    return BLOCK * bits // 8 + 2


def _mean_factors(count: int) -> tuple[float, float]:
    """Split ``1 / count`` into a factor for each term of a mean, and a factor for their sum.

    The first is a power of two, and small enough that the sum cannot overflow.
    """
    power = 1 << (count - 1).bit_length()
    return 1 / power, power / count


def kernel_arguments(received: Tensor) -> dict[str, Any]:
    """Return the arguments that describe stacked messages to a kernel.

    They have the names of the Triton kernels' parameters, and the order of the C functions'.
    """
    layout = {"received": received, "senders": len(received), "stride": received.stride(0)}
    before, after = _mean_factors(len(received))
    return layout | {"before": before, "after": after}


@dataclass(eq=False)
class Codec:
    """Encodes and decodes some runs of a flat tensor, without making the host wait for a GPU.

    A residual is fp32 of shape ``(blocks, BLOCK)``, and a message is uint8 of shape ``(rows,
    row_bytes(bits))``. Both are contiguous, and a message begins at an even address.

    Args:
        bits: 2, 4 or 8 for each value.
        given: Disjoint runs in the order of the message, each with the fields of a ``Run``. Each is
            cut into blocks from its start.
        column_scales: Whether to shift the columns, which 8 bits cannot. Otherwise a message has
            no headers, and the columns serve only to measure the error.
    """

    bits: int
    given: InitVar[Sequence[tuple[int, ...]]]
    device: torch.device
    column_scales: bool = False

    def __post_init__(self, given: Sequence[tuple[int, ...]]) -> None:
        self.runs = [run for run in starmap(Run, given) if run.length]
        self.min_scale = MIN_STEP * 2**MAX_SHIFT if self.column_scales else MIN_STEP
        self.kept_levels = KEPT_LEVELS if self.column_scales else 1
        self._header_rows = [
            run.sent_header_rows(self.bits, self.column_scales) for run in self.runs
        ]
        self._block_rows = [run.blocks for run in self.runs]
        self.blocks = sum(self._block_rows)
        self.rows = self.blocks + sum(self._header_rows)
        self._has_columns = any(run.width for run in self.runs)

    def _places(self) -> Iterator[tuple[Run, int, int, int]]:
        """Yield each run, and the first row of its header, of its codes and of its residual."""
        header = residual = 0
        for run, header_rows in zip(self.runs, self._header_rows, strict=True):
            yield run, header, header + header_rows, residual
            header += header_rows + run.blocks
            residual += run.blocks

    @cached_property
    def _extent(self) -> range:
        """The range from the smallest to the largest offset or size in any run."""
        edges = [0]
        for run in self.runs:
            edges += [*run, run.stop, run.origin + run.size]
        return range(min(edges), max(edges))

    @cached_property
    def _chunks(self) -> list[Chunk]:
        most = _CPU_ROWS if self.device.type == "cpu" else _GPU_ROWS
        return list(chunks_of(self.runs, most, self.device))

    @cached_property
    def _shifts(self) -> ColumnShifts:
        return ColumnShifts(self.runs, self.device)

    @cached_property
    def _factors(self) -> ColumnFactors:
        return ColumnFactors(self.runs, self.device)

    @torch.no_grad()
    def encode(
        self, flat: Tensor, residual: Tensor, message: Tensor, sums: Tensor | None = None
    ) -> None:
        """Write the runs of ``flat`` to ``message``, and update the residual.

        ``sums``, if given, has two fp64 values. The squared norm of the rounding error is added to
        the first, and that of the gradient to the second, both over the finite blocks. The norms
        are taken with shifted columns even if the message has no column scales, so that all columns
        count alike. A value's error counts at most as much as the value itself.
        """
        header = self._header(flat, is_needed=self.column_scales or sums is not None)
        factors = self._windows(header)
        blocks = self._room_for_blocks(message)
        for chunk in self._chunks:
            values = _in_fp32(chunk.read(flat))
            rows = chunk.rows
            self._encode(values, self._spread(chunk, factors), residual[rows], blocks[rows], sums)
        self._join(header, blocks, message)

    def average(self, received: Tensor, residual: Tensor, message: Tensor) -> None:
        """Encode the mean of the messages stacked in ``received``, and update the residual.

        The new message gets the shifts that ``columns.merged`` computes from the received ones.
        """
        headers, sent = self._split(received)
        header = None if headers is None else merged(headers)
        theirs = self._windows(headers)
        ours = self._windows(header)
        blocks = self._room_for_blocks(message)
        for chunk in self._chunks:
            mean = _mean(sent[:, chunk.rows], self.bits, self._spread(chunk, theirs))
            self._encode(mean, self._spread(chunk, ours), residual[chunk.rows], blocks[chunk.rows])
        self._join(header, blocks, message)

    @torch.no_grad()
    def decode(self, received: Tensor, flat: Tensor) -> None:
        """Decode the messages stacked in ``received``, and write their mean to ``flat``."""
        headers, sent = self._split(received)
        factors = self._windows(headers)
        for chunk in self._chunks:
            in_place = chunk.view(flat) if flat.dtype == torch.float32 else None
            mean = _mean(sent[:, chunk.rows], self.bits, self._spread(chunk, factors), in_place)
            if flat.dtype == torch.float16:  # a scale was rounded up
                mean.clamp_(torch.finfo(flat.dtype).min, torch.finfo(flat.dtype).max)
            if in_place is None:
                chunk.write(mean, flat)

    def _header(self, flat: Tensor, is_needed: bool) -> Header | None:
        """Return the column scales, if they are needed and any run has columns."""
        if not self._has_columns:
            return None
        if is_needed:
            return self._shifts.header(flat)
        if flat.is_cuda:  # a CUDA graph will measure the error, and cannot copy the tables
            for table in self._shifts.tables + self._factors.tables:
                table.on_device()
        return None

    def _windows(self, header: Header | None) -> Tensor | None:
        return None if header is None else self._factors.windows(header)

    def _spread(self, chunk: Chunk, windows: Tensor | None) -> Tensor | None:
        """Return the factor ``2^-shift`` of each value in a chunk."""
        return None if windows is None else self._factors.of_blocks(windows, chunk.rows)

    def _room_for_blocks(self, message: Tensor) -> Tensor:
        """Return where to encode the blocks: in the message itself, unless it has headers."""
        return message if self.rows == self.blocks else torch.empty_like(message[: self.blocks])

    def _join(self, header: Header | None, blocks: Tensor, message: Tensor) -> None:
        """Write each run's header and blocks to the message, unless it has no headers."""
        if header is None or blocks is message:
            return
        rows = torch.empty_like(message[self.blocks :])
        if self.bits == 2:
            _pack(header.shifts, header.tops, 2, rows[::2])
            _pack(header.shifts >> 2, header.tops, 2, rows[1::2])
        else:
            _pack(header.shifts, header.tops, 4, rows)
        headers = torch.split(rows, self._header_rows)
        runs = torch.split(blocks, self._block_rows)
        torch.cat([*chain(*zip(headers, runs, strict=True))], out=message)

    def _split(self, received: Tensor) -> tuple[Header | None, Tensor]:
        """Separate the headers of some messages from their blocks, which undoes :meth:`_join`."""
        if self.rows == self.blocks:
            return None, received
        sizes = [*chain(*zip(self._header_rows, self._block_rows, strict=True))]
        parts = torch.split(received, sizes, 1)
        rows = torch.cat(parts[::2], 1)
        shifts = _unpack(rows[..., :-2], self.bits).int() & (2**self.bits - 1)
        tops = rows[..., -2:].view(torch.int16).int()
        if self.bits == 2:
            shifts = shifts[:, ::2] | shifts[:, 1::2] << 2
            tops = tops[:, ::2]
        return Header(shifts, tops), torch.cat(parts[1::2], 1)

    def _encode(
        self,
        values: Tensor,
        factors: Tensor | None,
        residual: Tensor,
        blocks: Tensor,
        sums: Tensor | None = None,
    ) -> None:
        """Quantize one chunk by the formulas at the top of this module, mostly in place."""
        shifted = factors if self.column_scales else None
        values = _flushed(values)
        if shifted is not None:
            values.div_(shifted)

        # Find each block's scale.
        largest = values.abs().amax(1, keepdim=True)
        highest = 2 ** (self.bits - 1) - 1
        if self.bits == 2:
            scale = self._signed_scale(values)
        else:
            scale = self._rounded_up(_divided(largest, highest))
        sent_scale = torch.where(largest < torch.inf, scale, torch.nan)
        step = scale if shifted is None else scale * shifted

        # Express the gradient and the residual in levels; at most one level is fed back.
        own = _flushed(values.div_(sent_scale).nan_to_num_(0.0))
        is_sent = torch.ne(own, 0, out=values)  # masks of floats are much faster
        kept = _flushed(_flushed(residual).div_(step))
        kept.clamp_(-self.kept_levels, self.kept_levels).mul_(is_sent)
        fed = kept.clamp(-1, 1)
        kept.sub_(fed)

        # Round, and keep what is lost for the next step.
        wanted = fed.add_(own)
        codes = wanted.round().clamp_(-2 if self.bits == 2 else -highest, highest)
        error = wanted.sub_(codes)
        if sums is not None:
            _measure(error, own, scale, factors if shifted is None else None, sums)
        residual.addcmul_(residual, is_sent, value=-1)  # this clears it where a value is sent
        residual.add_(error.add_(kept).mul_(step))
        _pack(codes, sent_scale.view(torch.int32) >> 16, self.bits, blocks)

    def _signed_scale(self, values: Tensor) -> Tensor:
        """Return each block's scale for 2 bits. Values below ``min_scale`` do not set its sign."""
        above = values.amax(1, keepdim=True).clamp_(min=self.min_scale)
        below = values.amin(1, keepdim=True).neg_().clamp_(min=self.min_scale)
        far = torch.maximum(above, below)
        near = torch.minimum(above, below)
        size = self._rounded_up(torch.maximum(far / 2, _divided(near, 1.5)))
        return torch.where(above > below, -size, size)

    def _rounded_up(self, scale: Tensor) -> Tensor:
        """Bring a scale into its range, and round it up to bf16, in place."""
        scale.nan_to_num_(0.0).clamp_(self.min_scale, MAX_SCALES[self.bits])
        scale.view(torch.int32).add_(0xFFFF).bitwise_and_(-0x10000)
        return scale


def _divided(values: Tensor, divisor: float) -> Tensor:
    """Divide with correct rounding. Given a plain number, a GPU would multiply by its inverse."""
    return values.div(torch.full_like(values, divisor))


def _in_fp32(values: Tensor) -> Tensor:
    if values.dtype == torch.float64:  # what is finite stays so, and inf becomes NaN
        largest = torch.finfo(torch.float32).max
        values = values.clamp(-largest, largest).add_(values * 0)
    return values.float()


def _flushed(values: Tensor) -> Tensor:
    """Return a copy in which subnormal numbers are zero."""
    return hardshrink(values, MAX_SUBNORMAL)


def _measure(
    error: Tensor, own: Tensor, scale: Tensor, factors: Tensor | None, sums: Tensor
) -> None:
    """Add the squared norms of the rounding error and of the gradient to ``sums``.

    Both are given in levels. Pass the ``factors`` of their columns if they have not been shifted.
    """
    for total, levels in (sums[0], torch.minimum(error.abs(), own.abs())), (sums[1], own):
        shifted = levels if factors is None else levels / factors
        norms = torch.linalg.vector_norm(shifted, dim=1, keepdim=True).to(sums.dtype).mul_(scale)
        total.add_(torch.sum(norms.square_()))


def _mean(sent: Tensor, bits: int, factors: Tensor | None, out: Tensor | None = None) -> Tensor:
    """Decode the blocks of some messages, and add them in their order."""
    before, after = _mean_factors(len(sent))
    scales = sent[..., -2:].view(torch.bfloat16).float().mul_(before)
    for sender, rows in enumerate(sent):
        codes = _unpack(rows[:, :-2], bits)
        if factors is not None:
            codes.mul_(factors[sender])
        if sender == 0:
            total = torch.mul(codes, scales[0], out=codes if out is None else out)
        else:
            total.addcmul_(codes, scales[sender])
    if bits == 2:
        total.add_(0.0)  # the code 0 times a negative scale is -0, and this turns it into 0
    return total if after == 1 else total.mul_(after)


def _pack(codes: Tensor, last_words: Tensor, bits: int, rows: Tensor) -> None:
    """Write each row's codes, and after them 16 bits for its scale or its top."""
    if bits == 4:
        pairs = codes.to(torch.int8).view(torch.int16).bitwise_and_(0x0F0F)
        codes = pairs.bitwise_or_(pairs >> 4)
    elif bits == 2:
        fours = codes.to(torch.int8).view(torch.int32).bitwise_and_(0x03030303)
        fours.bitwise_or_(fours >> 6)
        codes = fours.bitwise_or_(fours >> 12)
    rows[:, :-2].view(torch.int8).copy_(codes)
    rows[:, -2:].view(torch.int16).copy_(last_words)


def _unpack(codes: Tensor, bits: int) -> Tensor:
    """Return the signed codes in these bytes, in fp32."""
    if bits == 4:
        pairs = codes.to(torch.int16)
        pairs.bitwise_or_(pairs << 4).bitwise_and_(0x0F0F).bitwise_xor_(0x0808)
        codes = pairs.view(torch.int8).sub_(8)
    elif bits == 2:
        fours = codes.to(torch.int32)
        fours.bitwise_or_(fours << 12)
        fours.bitwise_or_(fours << 6).bitwise_and_(0x03030303).bitwise_xor_(0x02020202)
        codes = fours.view(torch.int8).sub_(2)
    return codes.view(torch.int8).float()
