"""One bit per parameter: workers send the signs of their differences from a reference ``r``.

All-reduce. The workers share r. For the parts whose turn it is:

    q_m = Q(x_m - r),    r <- r + mean(q),    x_m <- x_m + pull (mean(q) - q_m)

A message holds ``pull q_m``. In a blocking step r moves by ``pull mean(q)`` too: the next exchange
then sends exactly what this one has left. What Q drops stays in ``x_m - r`` and is sent later:
error feedback without a buffer of its own. Two workers swap their messages. Of more, each averages
every n-th block and sends ``Q(mean + e)`` to all, with a residual e for those blocks. So the bytes
do not grow with the workers.

Gossip. Each worker has its own reference, and keeps ``c_m = sum_j W[m, j] (r_j - r_m)``:

    q_m = Q(x_m - r_m),    r_m <- r_m + q_m,    x_m <- x_m + pull c_m

Sources: Koloskova et al., "Decentralized Stochastic Optimization and Gossip Algorithms with
Compressed Communication" (CHOCO-SGD), ICML 2019; Tang et al., "1-bit Adam", ICML 2021.
"""

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from consensus_opt.compression.checksums import checksum
from consensus_opt.compression.parameters import codecs
from consensus_opt.compression.parameters.blocks import Blocks
from consensus_opt.compression.parameters.model import ModelCompressor, Probe, Runs
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.self_check import operations_for
from consensus_opt.compression.parameters.signs import BLOCK, BLOCK_BYTES
from consensus_opt.compression.parameters.transfers import (
    NeighbourSwap,
    ShardedMean,
    Swap,
    Transfer,
)
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.transport import Pending, Transport

_CHECKED_BLOCKS = 1024
_MAX_CHECK_CYCLES = 64
"""A checksum covers about that many blocks or more, and all of them within this many cycles."""


class OneBit(ModelCompressor):
    """Sends the signs of ``x - r``.

    Args:
        buffers: Its saved state: r; e or c; the sizes of the tensors; and a part and a message for
            each earlier round that is still in flight. Memory: one model in fp32, and for gossip
            two.
    """

    block_values = BLOCK
    block_bytes = BLOCK_BYTES

    def __init__(self, buffers: Sequence[Tensor] = ()) -> None:
        self._state = list(buffers[:3])
        parts = [  # formats 13 and 14 have a second gain, which is 1 for a part in flight
            Part(int(number), int(total), pull, int(size), int(steps), False, *gains[:1])
            for number, total, pull, size, steps, _, *gains in map(Tensor.tolist, buffers[3::2])
        ]
        self._saved = list(zip(parts, buffers[4::2], strict=True))
        self._earlier: list[Transfer] = []
        self.transfers: list[Transfer] = []  # of the current round, the earlier ones first
        self._blocks: Blocks | None = None

    def begin(self, blocks: Blocks, reference: Tensor, residual: Tensor) -> OneBit:
        """Work on these blocks, and in place on a given r and e; return this compressor."""
        widths = torch.tensor(blocks.widths, dtype=torch.int64, device="cpu")
        self._state = [reference, residual, widths]
        self._blocks = blocks
        return self

    @property
    def buffers(self) -> list[Tensor]:
        found = list(self._state)
        for part, message in self._saved + [(each.part, each.message) for each in self._earlier]:
            found += [torch.tensor(part[:-1], dtype=torch.float64, device="cpu"), message]
        return found

    def in_flight(self) -> list[tuple[Part, bool]]:
        return [(part, False) for part, _ in self._saved] + [(t.part, True) for t in self._earlier]

    def drop_transfers(self) -> None:
        self._saved = []
        self._earlier = []

    def take_reference(self, earlier: ModelCompressor) -> None:
        if isinstance(earlier, OneBit):
            self._state = earlier._state

    def reset(self) -> None:
        self._state = []

    def _layout(self, transport: Transport, x: Buckets, is_gossip: bool) -> Blocks:
        """Return the blocks, of which each group has one for each rank that averages."""
        ranks = math.prod(level.size for level in transport.levels())
        group = 1 if is_gossip or transport.size <= 2 else ranks
        if self._blocks is None or (self._blocks.x, self._blocks.group) != (x, group):
            self._blocks = Blocks(x, group)
        return self._blocks

    def _has_reference(self, blocks: Blocks) -> bool:
        """Tell whether there is an r for this layout, and move it to the parameters' device."""
        if not self._state or self._state[0].shape != (*blocks.x.batch, blocks.count, BLOCK):
            return False
        self._state[:2] = [each.to(blocks.x.device).contiguous() for each in self._state[:2]]
        return self._state[2].tolist() == blocks.widths

    def probe(
        self, transport: Transport, x: Buckets, is_gossip: bool, sample: Runs, cycle: int
    ) -> Probe:
        blocks = self._layout(transport, x, is_gossip)
        if not (blocks.count and self._has_reference(blocks)):
            return Probe(blocks.count, blocks.group)
        reference, correction, _ = self._state
        stride = min(1 + blocks.count // _CHECKED_BLOCKS, _MAX_CHECK_CYCLES)
        bits = reference[..., cycle % stride :: stride, :].view(torch.int32)
        return Probe(
            blocks.count,
            blocks.group,
            blocks.sample(reference, sample),
            blocks.sample(correction, sample) if is_gossip else None,
            bits.sum((-2, -1), dtype=torch.int32),
        )

    def reference(self, x: Buckets) -> list[Tensor] | None:
        blocks = self._blocks if self._blocks and self._blocks.x is x else Blocks(x, group=1)
        if not self._state or self._state[2].tolist() != blocks.widths:
            return None
        return blocks.rows(self._state[0])

    def _make_reference(self, transport: Transport, blocks: Blocks, is_gossip: bool) -> None:
        """Begin with worker 0's values as r; that costs a broadcast unless all are identical."""
        self.reset()
        reference = blocks.zeros()
        for chunk in blocks.chunks(Part()):
            reference[..., chunk.at, :] = blocks.read(chunk)
        reference.nan_to_num_(0.0, 0.0, 0.0)
        is_shared = _is_identical(transport, checksum(reference, blocks.x.batch).unsqueeze(-1))
        if not is_shared:
            _broadcast(transport, reference.flatten(-2), self.rounds_new_reference)
        self.begin(blocks, reference, blocks.zeros() if is_gossip else blocks.zero_residual())
        self.drop_transfers()

    def encode(
        self, transport: Transport, x: Buckets, part: Part, mixing: MixingMatrix | None
    ) -> list[Tensor]:
        blocks = self._layout(transport, x, mixing is not None)
        if not self._has_reference(blocks):
            self._make_reference(transport, blocks, mixing is not None)
        reference, state, _ = self._state
        resent = [(operations_for(blocks, p), p, m.to(x.device)) for p, m in self._saved]
        operations = operations_for(blocks, part)
        message = reference.new_empty(*x.batch, operations.rows, BLOCK_BYTES, dtype=torch.uint8)
        gain = part.pull if mixing is None else 1.0  # more would make gossip oscillate
        operations.pack(reference, gain, message)
        kind = NeighbourSwap if mixing is not None else ShardedMean if blocks.group > 1 else Swap
        self.transfers = self._earlier + [
            kind(transport, *each, mixing, state) for each in (*resent, (operations, part, message))
        ]
        for transfer in self.transfers:  # none is applied after a later one
            transfer.part = transfer.part._replace(steps=min(transfer.part.steps, part.steps))
        return [tensor for each in self.transfers for tensor in each.tensors()]

    def _due(self) -> list[Transfer]:
        return [each for each in self.transfers if each.is_due]

    def exchange(self) -> Iterator[Pending]:
        for transfer in self.transfers:
            yield from Transfer.start(transfer)
        yield from (transfer.last for transfer in self._due())

    def gather_in_node(
        self, transport: Transport, x: Buckets, may_apply: Tensor | None
    ) -> Tensor | None:
        for transfer in self._due():
            may_apply = transfer.gather_in_node(may_apply)
        return may_apply

    def apply(self, x: Buckets, strength: float, may_apply: Tensor | None) -> None:
        for transfer in self._due() if self._state else ():
            if (blocks := transfer.operations.blocks).x is not x:  # the parameters have moved
                transfer.operations = operations_for(Blocks(x, blocks.group), transfer.part)
            transfer.apply(self._state[0], strength, may_apply)
        self._saved = []
        self._earlier = self.transfers = [each for each in self.transfers if not each.is_due]
        for transfer in self._earlier:
            transfer.part = transfer.part._replace(steps=transfer.part.steps - 1)

    def estimate_mean(self, transport: Transport, x: Buckets, bits: int) -> list[Tensor]:
        """Return ``r + mean(Q(x_m - r))`` for each row, or nothing unless all ranks share an r.

        This is a collective call. It changes neither the parameters nor the state.
        """
        transport.wait_for_round()
        blocks = self._layout(transport, x, is_gossip=False)
        has_reference = bool(blocks.count) and self._has_reference(blocks)
        own = torch.zeros(*x.batch, 2, dtype=torch.int64, device="cpu")
        if has_reference:
            own[..., 0] = 1
            own[..., 1] = checksum(self._state[0], x.batch).cpu()
        is_shared = _is_identical(transport, own)
        if not (has_reference and is_shared):
            return []
        mean = self._state[0].clone()
        temporary = OneBit().begin(blocks, mean, blocks.zero_residual())
        temporary.encode(transport, x, Part(is_awaited=True, bits=bits), None)
        for pending in temporary.exchange():
            pending.wait()
        temporary.gather_in_node(transport, x, None)
        temporary.apply(x, strength=0.0, may_apply=None)
        return blocks.rows(mean)


def _is_identical(transport: Transport, own: Tensor) -> bool:
    """Tell whether all ranks have these numbers, also those within a node; a collective call."""
    gathered = own
    for level in transport.levels():
        gathered = level.gather(gathered).flatten()
    rows = gathered.view(-1, own.shape[-1])
    return bool((rows == rows[0]).all())


def _broadcast(transport: Transport, values: Tensor, is_rounded: bool) -> None:
    """Overwrite whole blocks of finite values, shape ``batch + (k,)``, with those of worker 0.

    If it ``is_rounded``, worker 0 too takes what it has sent. Zeros stay exact, and later rounds
    send the rounding error, as they send all else by which the parameters differ from the copy.
    """
    blocks = max(1, transport.bucket_bytes // (values.itemsize * codecs.BLOCK))
    sent = 0
    for bucket in torch.split(values, blocks * codecs.BLOCK, -1):
        message = codecs.encode(bucket, "int8") if is_rounded else bucket
        transport.broadcast(message)
        sent += message.nbytes
        if is_rounded:
            bucket.copy_(codecs.decode(message, "int8"))
    ranks = math.prod(level.size for level in transport.levels())
    transport.bytes_sent += sent * (transport.size - 1) // ranks
