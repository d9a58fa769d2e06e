"""Fewer bytes: what travels are rounded *changes*, so that small steps of training are not lost.

The mean. Workers share a reference r, the last mean. Each sends ``Q(x_m - r + e_m)``, a part to
every worker, which averages its part in fp32 and sends ``Q(part)`` to all; r grows by that. What
rounding took, e, comes on top of the next message, in both stages. (8-bit numbers cannot be summed
on their way, and to gather those of all would take more than fp32 from 8 workers on.)

Gossip. Neighbours share a reference of each worker, which follows it by ``Q(x_m - r_m)``. Then
``x_m <- x_m + sum_j W[m, j] (r_j - r_m)``, which keeps the mean. This needs a graph that stays the
same. In half precision values themselves can travel, r is 0, and any graph will do.

The first message after a start is whole. Sources: Koloskova et al., "Decentralized Stochastic
Optimization and Gossip Algorithms with Compressed Communication" (CHOCO-SGD), ICML 2019; Tang et
al., "1-bit Adam", ICML 2021 (a residual for each stage).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.point_to_point import Message, PointToPoint
from consensus_opt.transports.transport import Done, Pending, Transport, arithmetic_dtype

HALF = {"bf16": torch.bfloat16, "fp16": torch.float16}
KINDS = (*HALF, "int8")
_WHOLE = {**HALF, "fp32": torch.float32}
BLOCK = 256
"""Values of 8 bits that share a factor."""


def encode(values: Tensor, kind: str) -> Tensor:
    """Return ``Q(values)`` as bytes; the last axis has a multiple of BLOCK values."""
    if kind in _WHOLE:
        return values.to(_WHOLE[kind]).view(torch.uint8)
    blocks = torch.unflatten(values.float(), -1, (-1, BLOCK))
    factors = blocks.abs().amax(-1, keepdim=True).clamp(min=1e-30) / 127
    small = (blocks / factors).round_().to(torch.int8)
    return torch.cat([small.view(torch.uint8), factors.view(torch.uint8)], dim=-1).flatten(-2)


def decode(wire: Tensor, kind: str) -> Tensor:
    """Return the values of :func:`encode`, in fp32."""
    if kind in _WHOLE:
        return wire.view(_WHOLE[kind]).float()
    blocks = torch.unflatten(wire, -1, (-1, BLOCK + 4))
    small, factors = blocks[..., :BLOCK].view(torch.int8), blocks[..., BLOCK:].view(torch.float32)
    return small.float().mul_(factors).flatten(-2)


def check_transport(transport: Transport, kind: str | None, is_gossip: bool) -> None:
    """Raise ``TypeError`` if compressed messages need more than the transport can do."""
    across = transport.levels()[-1]
    posts = kind is not None and not (is_gossip and kind in HALF)
    if posts and across.size > 1 and not (across.batch or isinstance(across, PointToPoint)):
        raise TypeError(
            f"compress is {kind!r}, which sends bytes from rank to rank, and the transport "
            f"{type(across).__name__} is no PointToPoint; derive it from "
            "consensus_opt.transports.PointToPoint and write its post(), or write compress=None"
        )


class Compression:
    """Compresses the messages of one bucket, a chunk at a time and in reused buffers.

    Args:
        kind: One of ``KINDS``.

    Attributes:
        kept: References and residuals, which each message changes in place. Memory: two models,
            and for the mean of n workers an n-th more.
    """

    def __init__(self, kind: str, kept: Sequence[Tensor] = ()) -> None:
        self.kind, self.kept = kind, list(kept)

    def copy(self, device: str | None = None) -> Compression:
        """Return one that later messages do not change."""
        return Compression(self.kind, [each.to(device=device, copy=True) for each in self.kept])

    def run(
        self, way: Transport, values: Tensor, mixing: MixingMatrix | None, out: Tensor
    ) -> Iterator[Pending]:
        """Write the mean of all workers to ``out``, or the weighted one of the neighbours."""
        if mixing is not None and self.kind in HALF:
            yield from self._round(way, values, mixing, out)
            return
        yield from self.send(way, values, mixing)
        if mixing is None:
            out.copy_(self.kept[0])
        else:
            torch.add(values, self.kept[1].to(values.device), out=out)

    def send(
        self, way: Transport, values: Tensor, mixing: MixingMatrix | None
    ) -> Iterator[Pending]:
        """Exchange the messages; their result is then in the references."""
        yield Done()  # who only launches a round changes nothing: see Stream.settle
        fits = self.kept and self.kept[0].shape == values.shape
        self.kept = [each.to(values.device) for each in self.kept if fits]
        if mixing is not None:
            yield from self._follow(way, values, mixing)
        elif fits:
            yield from self._mean(way, values)
        else:
            yield way.start_mean(values, mean := torch.empty_like(values))
            self.kept = [
                mean.to(arithmetic_dtype(mean.dtype)),
                mean.new_zeros(0),
                mean.new_zeros(0),
            ]

    def _mean(self, way: Transport, values: Tensor) -> Iterator[Pending]:
        n, width, kind = way.size, values.shape[-1], self.kind
        row = 4 * BLOCK  # so that each message begins at 16 bytes; elsewhere NCCL is slow
        part = -(-width // (n * row)) * row
        if not self.kept[1].numel():
            self.kept[0] = self.kept[0].float()
            self.kept[1] = values.new_zeros(
                *way.batch, n, part, dtype=arithmetic_dtype(values.dtype)
            )
            self.kept[2] = self.kept[0].new_zeros(*way.batch, part)
        reference, residual, second = self.kept
        with _wire(way, residual, kind) as wire, _wire(way, residual, kind) as received:
            for at, _ in chunks(values, kind):
                residual.flatten(-2)[..., at].add_(values[..., at] - reference[..., at])
            _take(residual.flatten(-2), wire.flatten(-2), kind)
            yield _swap(way, wire, received)
            for at, sent in chunks(residual, kind):
                second[..., at].add_(decode(received[..., sent], kind).mean(-2))
            _take(second, wire[..., 0, :], kind)
            yield _swap(way, wire[..., :1, :].expand_as(wire), received)
            for at, sent in chunks(reference, kind):
                change = decode(received.flatten(-2)[..., sent], kind)
                reference[..., at].add_(change[..., : at.stop - at.start])

    def _round(
        self, way: Transport, values: Tensor, mixing: MixingMatrix, out: Tensor
    ) -> Iterator[Pending]:
        half = values.new_empty((), dtype=HALF[self.kind]).expand_as(values)
        with way.scratch(half) as rounded, way.scratch(values) as mixed:
            yield way.start_exchange(rounded.copy_(values), mixing, mixed)
            for at, _ in chunks(values, self.kind):
                torch.add(mixed[..., at], values[..., at] - rounded[..., at], out=out[..., at])

    def _follow(self, way: Transport, values: Tensor, mixing: MixingMatrix) -> Iterator[Pending]:
        kind = self.kind if self.kept else "fp32"
        self.kept = self.kept or [torch.zeros_like(values, dtype=torch.float32) for _ in range(2)]
        (reference, apart), peers = self.kept, () if way.batch else mixing.receives(way.rank)
        with ExitStack() as lent:
            wire = lent.enter_context(_wire(way, values, kind))
            received = {peer: lent.enter_context(_wire(way, values, kind)) for peer, _ in peers}
            for at, sent in chunks(values, kind):
                change = pad(values[..., at] - reference[..., at], (0, -at.stop % BLOCK))
                wire[..., sent] = encode(change, kind)
            if way.batch:
                way.bytes_sent += mixing.messages * wire.shape[-1]
                own = decode(wire, kind)[..., : values.shape[-1]]
                middle = own - own.mean(0)  # small: its rounding moves the mean by next to nothing
                apart += own.new_tensor(mixing.weights) @ middle - middle
            else:
                yield post(way, [(m, wire) for m in mixing.sends(way.rank)], [*received.items()])
            for at, sent in chunks(values, kind):
                own = decode(wire[..., sent], kind)[..., : at.stop - at.start]
                for peer, weight in peers:
                    other = decode(received[peer][sent], kind)[: len(own)]
                    apart[at].add_(other.sub_(own).mul_(weight))
                reference[..., at].add_(own)


class Arrived(Compression):
    """References that hold a round's result already: ``run`` only reads it."""

    def send(
        self, way: Transport, values: Tensor, mixing: MixingMatrix | None
    ) -> Iterator[Pending]:
        return iter(())


def _bytes(count: int, kind: str) -> int:
    """Return the length of the message for so many values, in whole blocks."""
    return -(-count // BLOCK) * (BLOCK * _WHOLE[kind].itemsize if kind in _WHOLE else BLOCK + 4)


def _wire(way: Transport, values: Tensor, kind: str) -> AbstractContextManager[Tensor]:
    """Lend a buffer for the message of these values."""
    shape = *values.shape[:-1], _bytes(values.shape[-1], kind)
    return way.scratch(values.new_empty((), dtype=torch.uint8).expand(shape))


def chunks(values: Tensor, kind: str) -> Iterator[tuple[slice, slice]]:
    """Yield ranges of the last axis, each with its range in the message."""
    most = 1 << 17 if values.is_cpu else 1 << 22  # a CPU's cache; on a GPU launches cost more
    width, rows = values.shape[-1], values.shape[:-1].numel()
    length = max(4, most // (rows * BLOCK)) * BLOCK
    for start in range(0, width, length):
        end = min(start + length, width)
        yield slice(start, end), slice(_bytes(start, kind), _bytes(end, kind))


def _take(values: Tensor, wire: Tensor, kind: str) -> None:
    """Write ``Q(values)`` to the message, and leave in ``values`` what rounding took."""
    for at, sent in chunks(values, kind):
        wire[..., sent] = encode(values[..., at], kind)
        values[..., at].sub_(decode(wire[..., sent], kind))


def _swap(way: Transport, wire: Tensor, received: Tensor) -> Pending:
    """Send row j of ``batch + (n, k)`` to worker j, and receive a row from each."""
    if way.batch:
        way.bytes_sent += way.size * (way.size - 1) * wire.shape[-1]
        received.copy_(wire.transpose(0, 1))
        return Done()
    received[way.rank] = wire[way.rank]
    others = [peer for peer in range(way.size) if peer != way.rank]
    return post(way, [(m, wire[m]) for m in others], [(m, received[m]) for m in others])


def post(way: Transport, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
    """Start messages, and count their bytes."""
    assert isinstance(way, PointToPoint)  # see check_transport
    way.bytes_sent += sum(len(data) for _, data in sends)
    return way.post(sends, receives)
