"""Error feedback: workers send quantized changes, so that small steps of training are not lost.

All-reduce. Workers share a reference r, the last mean. Each sends ``Q(x_m - r + e_m)``, one shard
to every worker, which averages its shard in fp32 and sends ``Q(shard)`` to all; r grows by that.
The quantization error e is added to the next message, in both stages. (A ring all-reduce cannot sum
int8 values, and an all-gather of them would send more than fp32 from 8 workers on.)

Gossip. Neighbours share a reference of each worker, which follows it by ``Q(x_m - r_m)``. Then
``x_m <- x_m + sum_j W[m, j] (r_j - r_m)``, which keeps the mean. This needs a fixed graph. In half
precision the values themselves are sent, r is 0, and any graph will do.

The first message after a start is not compressed. Sources: Koloskova et al., "Decentralized
Stochastic Optimization and Gossip Algorithms with Compressed Communication" (CHOCO-SGD), ICML 2019;
Tang et al., "1-bit Adam", ICML 2021 (a residual for each stage).
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.compression.parameters.codecs import (
    BLOCK,
    HALF,
    chunks,
    decode,
    encode,
    message_bytes,
)
from consensus_opt.compression.parameters.plain import Compressor, Matrices, all_to_all, post
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.transport import Done, Pending, Transport, arithmetic_dtype


class ErrorFeedback(Compressor):
    """Compresses the messages of one bucket, a chunk at a time and in scratch buffers.

    Args:
        kind: "bf16", "fp16" or "int8".
        buffers: References and residuals, which each message changes in place. Memory: two models,
            and for an all-reduce of n workers an n-th more.
    """

    is_stateful = True
    buffers: list[Tensor]

    def __init__(self, kind: str, buffers: Sequence[Tensor] = ()) -> None:
        self.kind, self.buffers = kind, list(buffers)

    def copy(self, device: str | None = None) -> Compressor:
        copies = [each.to(device=device, copy=True) for each in self.buffers]
        return ErrorFeedback(self.kind, copies)

    def holds_result(self, matrices: Matrices) -> bool:
        return matrices is None or (len(matrices) == 1 and self.kind not in HALF)

    def received(self) -> Compressor:
        return _Received(self.kind, self.buffers)

    def _exchange(
        self, transport: Transport, values: Tensor, mixing: MixingMatrix | None, out: Tensor
    ) -> Iterator[Pending]:
        if mixing is not None and self.kind in HALF:
            yield from self._gossip_in_half(transport, values, mixing, out)
            return
        yield from self.send(transport, values, mixing)
        if mixing is None:
            out.copy_(self.buffers[0])
        else:
            torch.add(values, self.buffers[1].to(values.device), out=out)

    def send(
        self, transport: Transport, values: Tensor, mixing: MixingMatrix | None
    ) -> Iterator[Pending]:
        yield Done()  # so that launching a round changes no buffer: see Pipeline.settle
        has_references = self.buffers and self.buffers[0].shape == values.shape
        self.buffers = [each.to(values.device) for each in self.buffers if has_references]
        if mixing is not None:
            yield from self._gossip(transport, values, mixing)
        elif has_references:
            yield from self._mean(transport, values)
        else:
            yield transport.start_mean(values, mean := torch.empty_like(values))
            reference = mean.to(arithmetic_dtype(mean.dtype))
            self.buffers = [reference, mean.new_zeros(0), mean.new_zeros(0)]  # no residuals yet

    def _mean(self, transport: Transport, values: Tensor) -> Iterator[Pending]:
        n, width, kind = transport.size, values.shape[-1], self.kind
        row = 4 * BLOCK  # aligns each message to 16 bytes; otherwise NCCL is slow
        shard = -(-width // (n * row)) * row
        if not self.buffers[1].numel():
            self.buffers[0] = self.buffers[0].float()
            dtype = arithmetic_dtype(values.dtype)
            self.buffers[1] = values.new_zeros(*transport.batch, n, shard, dtype=dtype)
            self.buffers[2] = self.buffers[0].new_zeros(*transport.batch, shard)
        reference, residual, shard_residual = self.buffers
        with (
            _message_buffer(transport, residual, kind) as message,
            _message_buffer(transport, residual, kind) as received,
        ):
            for at, _ in chunks(values, kind):
                residual.flatten(-2)[..., at].add_(values[..., at] - reference[..., at])
            _quantize(residual.flatten(-2), message.flatten(-2), kind)
            yield all_to_all(transport, message, received)
            for at, sent in chunks(residual, kind):
                shard_residual[..., at].add_(decode(received[..., sent], kind).mean(-2))
            _quantize(shard_residual, message[..., 0, :], kind)
            yield all_to_all(transport, message[..., :1, :].expand_as(message), received)
            for at, sent in chunks(reference, kind):
                change = decode(received.flatten(-2)[..., sent], kind)
                reference[..., at].add_(change[..., : at.stop - at.start])

    def _gossip_in_half(
        self, transport: Transport, values: Tensor, mixing: MixingMatrix, out: Tensor
    ) -> Iterator[Pending]:
        half = values.new_empty((), dtype=HALF[self.kind]).expand_as(values)
        with transport.scratch(half) as rounded, transport.scratch(values) as mixed:
            yield transport.start_exchange(rounded.copy_(values), mixing, mixed)
            for at, _ in chunks(values, self.kind):
                torch.add(mixed[..., at], values[..., at] - rounded[..., at], out=out[..., at])

    def _gossip(
        self, transport: Transport, values: Tensor, mixing: MixingMatrix
    ) -> Iterator[Pending]:
        kind = self.kind if self.buffers else "fp32"
        if not self.buffers:
            self.buffers = [torch.zeros_like(values, dtype=torch.float32) for _ in range(2)]
        reference, correction = self.buffers
        peers = () if transport.batch else mixing.receives(transport.rank)
        with ExitStack() as stack:
            message = stack.enter_context(_message_buffer(transport, values, kind))
            received = {
                peer: stack.enter_context(_message_buffer(transport, values, kind))
                for peer, _ in peers
            }
            for at, sent in chunks(values, kind):
                change = pad(values[..., at] - reference[..., at], (0, -at.stop % BLOCK))
                message[..., sent] = encode(change, kind)
            if transport.batch:
                transport.bytes_sent += mixing.messages * message.shape[-1]
                own = decode(message, kind)[..., : values.shape[-1]]
                centred = own - own.mean(0)  # small: its rounding hardly moves the mean
                correction += own.new_tensor(mixing.weights) @ centred - centred
            else:
                sends = [(m, message) for m in mixing.sends(transport.rank)]
                yield post(transport, sends, [*received.items()])
            for at, sent in chunks(values, kind):
                own = decode(message[..., sent], kind)[..., : at.stop - at.start]
                for peer, weight in peers:
                    other = decode(received[peer][sent], kind)[: len(own)]
                    correction[at].add_(other.sub_(own).mul_(weight))
                reference[..., at].add_(own)


class _Received(ErrorFeedback):
    """Buffers that already hold the result of a round."""

    def send(
        self, transport: Transport, values: Tensor, mixing: MixingMatrix | None
    ) -> Iterator[Pending]:
        return iter(())


def _message_buffer(
    transport: Transport, values: Tensor, kind: str
) -> AbstractContextManager[Tensor]:
    shape = *values.shape[:-1], message_bytes(values.shape[-1], kind)
    return transport.scratch(values.new_empty((), dtype=torch.uint8).expand(shape))


def _quantize(values: Tensor, message: Tensor, kind: str) -> None:
    """Write ``Q(values)`` to the message, and leave the quantization error in ``values``."""
    for at, sent in chunks(values, kind):
        message[..., sent] = encode(values[..., at], kind)
        values[..., at].sub_(decode(message[..., sent], kind))
