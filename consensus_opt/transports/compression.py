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

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.point_to_point import Message, PointToPoint
from consensus_opt.transports.transport import Done, Pending, Transport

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
    small = (blocks / factors).round().to(torch.int8)
    parts = [part.flatten(-2).contiguous().view(torch.uint8) for part in (small, factors)]
    return torch.cat(parts, dim=-1)


def decode(wire: Tensor, kind: str) -> Tensor:
    """Return the values of :func:`encode`, in fp32."""
    if kind in _WHOLE:
        return wire.view(_WHOLE[kind]).float()
    count = wire.shape[-1] * BLOCK // (BLOCK + 4)
    small, factors = wire[..., :count], wire[..., count:].contiguous()
    blocks = torch.unflatten(small.view(torch.int8).float(), -1, (-1, BLOCK))
    return (blocks * factors.view(torch.float32).unsqueeze(-1)).flatten(-2)


def check_transport(transport: Transport, kind: str | None, is_gossip: bool) -> None:
    """Raise ``TypeError`` if compressed messages need more than the transport can do."""
    across = transport.levels()[-1]
    posts = kind is not None and not (is_gossip and kind in HALF)
    if posts and across.size > 1 and not (across.batch or isinstance(across, PointToPoint)):
        raise TypeError(
            f"compress is {kind!r}, which sends bytes from rank to rank, and the transport "
            f"{type(across).__name__} is no PointToPoint; derive it from "
            "consensus_opt.transports.PointToPoint and write its post(), or leave compress out"
        )


class Compression:
    """Compresses the messages of one bucket.

    Args:
        kind: One of ``KINDS``.

    Attributes:
        kept: References and residuals, for checkpoints; a new list after each message. Memory: up
            to two more models altogether.
    """

    def __init__(self, kind: str, kept: Sequence[Tensor] = ()) -> None:
        self._kind, self.kept = kind, list(kept)

    def run(
        self, way: Transport, values: Tensor, mixing: MixingMatrix | None, out: Tensor
    ) -> Iterator[Pending]:
        """Write the mean of all workers to ``out``, or the weighted one of the neighbours."""
        self.kept = [each.to(values.device) for each in self.kept]  # a checkpoint's are on the CPU
        if mixing is None:
            return self._mean(way, values, out)
        if self._kind in HALF:
            return self._round(way, values, mixing, out)
        return self._follow(way, values, mixing, out)

    def _mean(self, way: Transport, values: Tensor, out: Tensor) -> Iterator[Pending]:
        n, width = way.size, values.shape[-1]
        row = 4 * BLOCK  # so that each message begins at 16 bytes; elsewhere NCCL is slow
        part = -(-width // (n * row)) * row
        if not self.kept or self.kept[0].shape != values.shape:
            yield way.start_mean(values, out)
            self.kept = [out.float().clone(), *(out.new_zeros(0) for _ in range(2))]
            return
        reference, residual, second = self.kept
        change = pad(values - reference, (0, n * part - width)).view(*way.batch, n, part)
        wire, lost = self._encode(change, residual)
        received, pending = _swap(way, wire)
        yield pending
        wire, lost_again = self._encode(decode(received, self._kind).mean(-2), second)
        received, pending = _swap(way, wire.unsqueeze(-2).expand(received.shape))
        yield pending
        reference = reference + decode(received, self._kind).flatten(-2)[..., :width]
        self.kept = [reference, lost, lost_again]
        out.copy_(reference)

    def _encode(self, values: Tensor, residual: Tensor) -> tuple[Tensor, Tensor]:
        """Return the message, and what rounding takes from it."""
        values = values + residual if residual.numel() else values
        wire = encode(values, self._kind)
        return wire, values - decode(wire, self._kind)

    def _round(
        self, way: Transport, values: Tensor, mixing: MixingMatrix, out: Tensor
    ) -> Iterator[Pending]:
        rounded = values.to(HALF[self._kind])
        lost = values - rounded
        yield way.start_exchange(rounded, mixing, out)
        out += lost

    def _follow(
        self, way: Transport, values: Tensor, mixing: MixingMatrix, out: Tensor
    ) -> Iterator[Pending]:
        kind, width = self._kind, values.shape[-1]
        if not self.kept or self.kept[0].shape != values.shape:
            kind, self.kept = "fp32", [torch.zeros_like(values, dtype=torch.float32)] * 2
        reference, apart = self.kept
        wire = encode(pad(values - reference, (0, -width % BLOCK)), kind)
        own = decode(wire, kind)[..., :width]
        if way.batch:  # differences are small, and rounding them moves the mean by next to nothing
            middle = own - own.mean(0)
            weights = torch.tensor(mixing.weights, dtype=own.dtype, device=own.device)
            apart = apart + (weights @ middle - middle)
            way.bytes_sent += mixing.messages * wire.shape[-1]
        else:
            peers = mixing.receives(way.rank)
            received = [torch.empty_like(wire) for _ in peers]
            places = [(peer, place) for (peer, _), place in zip(peers, received, strict=True)]
            yield _post(way, [(peer, wire) for peer in mixing.sends(way.rank)], places)
            for (_, weight), each in zip(peers, received, strict=True):
                apart = apart + (decode(each, kind)[..., :width] - own) * weight
        self.kept = [reference + own, apart]
        torch.add(values, apart, out=out)


def _swap(way: Transport, wire: Tensor) -> tuple[Tensor, Pending]:
    """Send row j of ``batch + (n, k)`` to worker j; return the rows that come from all."""
    if way.batch:
        way.bytes_sent += way.size * (way.size - 1) * wire.shape[-1]
        return wire.transpose(0, 1).contiguous(), Done()
    received = wire.clone()
    others = [peer for peer in range(way.size) if peer != way.rank]
    sends = [(peer, wire[peer]) for peer in others]
    return received, _post(way, sends, [(peer, received[peer]) for peer in others])


def _post(way: Transport, sends: Sequence[Message], receives: Sequence[Message]) -> Pending:
    assert isinstance(way, PointToPoint)  # see check_transport
    way.bytes_sent += sum(len(data) for _, data in sends)
    return way.post(sends, receives)
