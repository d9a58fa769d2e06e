"""The messages of one-bit rounds. Each phase is one message to each peer, whatever the model.

Each rank of a node sends a shard of the message. The ranks all-gather what they have sent and what
has arrived, while it is still compressed. ``one_bit.py`` has the formulas.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.parameters.operations import MeanFactors, Operations
from consensus_opt.compression.parameters.plain import Part, all_to_all, post
from consensus_opt.compression.parameters.signs import BLOCK, BLOCK_BYTES
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.flags import all_true
from consensus_opt.transports.transport import Done, Pending, Then, Transport

_ALIGNMENT = 16
"""NCCL is slow with messages that are not aligned to this many bytes."""
_ALIGNED_ROWS = _ALIGNMENT // math.gcd(_ALIGNMENT, BLOCK_BYTES)


class _Phase(NamedTuple):
    """The bytes that a rank sends in one message, and where those of its peers arrive."""

    sent: Tensor
    received: Sequence[Tensor]
    is_last: bool


@dataclass(eq=False)
class Transfer(ABC):
    """The message of one round, from its launch until it is applied.

    Attributes:
        part: Which blocks, and in how many steps they are applied.
        message: This worker's ``q``, shape ``batch + (k, BLOCK_BYTES)``.
        state: The residual e, or in gossip the correction c.
        last: The last operation, which may stay in flight while later rounds begin.
    """

    transport: Transport
    operations: Operations
    part: Part
    message: Tensor
    mixing: MixingMatrix | None
    state: Tensor

    def __post_init__(self) -> None:
        self.last: Pending = Done()
        self._is_started = not self.operations.rows
        tensors = self.message, *self._allocate()
        self._whole = [each.flatten(len(self.transport.batch)) for each in tensors]
        self._shards = _ShardsOfNode(self.transport, self._whole)

    @property
    def is_due(self) -> bool:
        """Whether the current round applies it."""
        return self.part.steps <= 1

    def tensors(self) -> list[Tensor]:
        return [self.state, *self._whole, *self._shards.own, *self.operations.tensors()]

    @staticmethod
    def start(*transfers: Transfer) -> Iterator[Pending]:
        """Start all phases, unless an earlier round has; wait for all but the last.

        Several transfers, which have to be of one kind, share the message of each phase.
        """
        new = [each for each in transfers if not each._is_started]
        for each in new:
            each._is_started = True
        for phases in zip(*(each._phases(*each._shards.own) for each in new), strict=True):
            pending = new[0]._post(phases[0]) if len(new) == 1 else new[0]._post_as_one(phases)
            if not phases[0].is_last:
                yield pending
                continue
            last = new[0].transport.levels()[-1].leave_running(pending)
            for each in new:
                each.last = last

    def _post_as_one(self, phases: Sequence[_Phase]) -> Pending:
        """Send these phases side by side in one message, and hand out what arrives."""
        sizes = [each.sent.shape[-1] for each in phases]
        padded = -(-sum(sizes) // _ALIGNMENT) * _ALIGNMENT
        first = phases[0]
        sent, *received = (
            each.new_empty(*each.shape[:-1], padded)[..., : sum(sizes)]
            for each in (first.sent, *first.received)
        )
        torch._foreach_copy_(sent.split_with_sizes(sizes, -1), [each.sent for each in phases])

        def hand_out() -> None:
            for number, joined in enumerate(received):
                targets = [each.received[number] for each in phases]
                torch._foreach_copy_(targets, joined.split_with_sizes(sizes, -1))

        return Then(self._post(_Phase(sent, received, first.is_last)), hand_out)

    def gather_in_node(self, may_apply: Tensor | None) -> Tensor | None:
        """Complete the messages on all ranks of this worker; tell whether all may apply them.

        Ranks that differ in the last bit make different messages. All have to apply the one that
        was sent, or the workers' references would drift apart.
        """
        return self._shards.all_gather(may_apply) if self.operations.rows else may_apply

    def _factors(self, share: float, strength: float) -> MeanFactors:
        """Return the factors for an all-reduce whose result times ``share`` is the mean."""
        advance = share / (1.0 if self.part.is_awaited else self.part.pull)
        return MeanFactors(advance, strength * share)

    def _padded(self, senders: int, rows: int) -> Tensor:
        """Return space for messages of so many rows, each with more rows that align the next."""
        rows = -(-rows // _ALIGNED_ROWS) * _ALIGNED_ROWS
        return self.message.new_empty(*self.transport.batch, senders, rows, BLOCK_BYTES)

    @abstractmethod
    def _allocate(self) -> Sequence[Tensor]:
        """Make ``_received``; return it as tensors of which each rank receives one shard."""

    @abstractmethod
    def _phases(self, own: Tensor, *results: Tensor) -> Iterator[_Phase]:
        """Yield each phase once the one before has arrived, given this rank's shards."""

    @abstractmethod
    def _post(self, phase: _Phase) -> Pending:
        """Start the message of a phase."""

    @abstractmethod
    def apply(self, reference: Tensor, strength: float, may_apply: Tensor | None) -> None:
        """Update the state, and the parameters by ``strength * may_apply`` times their change."""


class Swap(Transfer):
    """The mean of two workers: each gets the other's message."""

    def _receives(self, rank: int) -> Sequence[tuple[int, float]]:
        return [(1 - rank, 0.5)] if self.transport.size == 2 else []

    def _sends(self, rank: int) -> Sequence[int]:
        return [peer for peer, _ in self._receives(rank)]

    def _allocate(self) -> Sequence[Tensor]:
        transport = self.transport
        ranks = range(transport.size) if transport.batch else [transport.rank]
        # For each incoming message, its sender and weight at each worker of this process.
        self._peers = list(zip_longest(*map(self._receives, ranks), fillvalue=(0, 0.0)))
        rows = self.operations.rows
        self._received = self._padded(len(self._peers), rows).narrow(-2, 0, rows)
        return self._received.unbind(-3)

    def _phases(self, own: Tensor, *results: Tensor) -> Iterator[_Phase]:
        yield _Phase(own, results, is_last=True)

    def _post(self, phase: _Phase) -> Pending:
        across = self.transport.levels()[-1]
        own = phase.sent
        incoming = list(zip(self._peers, phase.received, strict=True))
        if across.batch:
            for peers, result in incoming:
                result.copy_(own[[peer for peer, _ in peers]])
                across.bytes_sent += own.shape[-1] * sum(weight != 0 for _, weight in peers)
            return Done()
        sends = [(peer, own) for peer in self._sends(across.rank)]
        receives = [(peers[0][0], result) for peers, result in incoming]
        return post(across, sends, receives)

    def apply(self, reference: Tensor, strength: float, may_apply: Tensor | None) -> None:
        received = self._received if self._peers else self.message.unsqueeze(-3)
        factors = self._factors(0.5, strength)
        self.operations.apply_mean(reference, self.message, received, factors, may_apply)


class NeighbourSwap(Swap):
    """Gossip: each worker gets the messages of its neighbours."""

    mixing: MixingMatrix

    def _receives(self, rank: int) -> Sequence[tuple[int, float]]:
        return self.mixing.receives(rank)

    def _sends(self, rank: int) -> Sequence[int]:
        return self.mixing.sends(rank)

    def apply(self, reference: Tensor, strength: float, may_apply: Tensor | None) -> None:
        weights = [[weight for _, weight in peers] for peers in self._peers]
        strength *= self.part.pull
        self.operations.apply_gossip(
            reference, self.message, self._received, weights, self.state, strength, may_apply
        )


class ShardedMean(Transfer):
    """The mean of more than two workers: a reduce-scatter and an all-gather, both in one bit.

    Each rank of the job owns one block of each group. Owners are ordered by their rank in the node,
    and then by their worker.
    """

    def _allocate(self) -> Sequence[Tensor]:
        group = self.operations.blocks.group
        rows = self.operations.rows // group
        self._residual = self.state.new_empty(*self.transport.batch, rows, BLOCK)
        padded = self._padded(group, rows)
        self._received = padded.narrow(-2, 0, rows)
        return [padded]

    def tensors(self) -> list[Tensor]:
        return [*super().tensors(), self._residual]

    def _phases(self, own: Tensor, *results: Tensor) -> Iterator[_Phase]:
        *inside, across = self.transport.levels()
        first = inside[0].rank * across.size if inside else 0
        rows = self._received.shape[-2]
        by_owner = torch.unflatten(self.message, -2, (rows, -1)).transpose(-2, -3)
        sent = self._padded(across.size, rows).narrow(-2, 0, rows)
        sent.copy_(by_owner.narrow(-3, first, across.size))
        received = self._padded(across.size, rows).narrow(-2, 0, rows)
        yield _Phase(sent.flatten(-2), [received.flatten(-2)], is_last=False)
        owner = slice(None) if across.batch else first + across.rank
        mean = own.new_empty(*across.batch, rows, BLOCK_BYTES)
        gain = self.part.mean_gain
        self.operations.average(owner, received, self.state, gain, mean, self._residual)
        result = results[0].view(*across.batch, across.size, -1)[..., : rows * BLOCK_BYTES]
        means = mean.view(*across.batch, 1, -1).expand_as(result)
        yield _Phase(means, [result], is_last=True)

    def _post(self, phase: _Phase) -> Pending:
        return all_to_all(self.transport.levels()[-1], phase.sent, *phase.received)

    def apply(self, reference: Tensor, strength: float, may_apply: Tensor | None) -> None:
        self.operations.keep(self._residual, self.state)
        factors = self._factors(1.0, strength)
        self.operations.apply_mean(reference, self.message, self._received, factors, may_apply)


class _ShardsOfNode:
    """One aligned buffer with each rank's shards of some flat tensors, for a single all-gather.

    Each rank's flag ``may_apply`` follows its shards.

    Attributes:
        own: This rank's shards: a copy of the first tensor's, and space for the others. If a worker
            is one rank, the tensors themselves.
    """

    def __init__(self, transport: Transport, tensors: Sequence[Tensor]) -> None:
        self._transport = transport
        self.own = tensors
        self._shards: list[Tensor] = []
        *inside, _ = transport.levels()
        if not inside or (ranks := inside[0].size) == 1:
            return
        by_rank = list(zip(*(each.tensor_split(ranks) for each in tensors), strict=True))
        self._shards = [shard for shards in by_rank for shard in shards]
        width = -(-max(each.numel() for each in by_rank[0]) // _ALIGNMENT) * _ALIGNMENT
        self._buffer = tensors[0].new_empty(ranks * (len(tensors) * width + _ALIGNMENT))
        sizes: list[int] = []
        for shards in by_rank:
            sizes += [n for shard in shards for n in (shard.numel(), width - shard.numel())]
            sizes[-1] += _ALIGNMENT
        self._places = self._buffer.split_with_sizes(sizes)[::2]
        self._flags = self._buffer.view(torch.bool).view(ranks, -1)[:, -1]
        self._own_flag = self._flags[inside[0].rank]
        first = inside[0].rank * len(tensors)
        self.own = self._places[first : first + len(tensors)]
        self.own[0].copy_(self._shards[first])

    def all_gather(self, may_apply: Tensor | None) -> Tensor | None:
        """Fill the tensors with the shards of all ranks, and tell whether all may apply them."""
        if not self._shards:
            return may_apply
        if may_apply is None:
            self._own_flag.fill_(True)
        else:
            self._own_flag.copy_(may_apply)
        self._transport.put_together(self._buffer)
        torch._foreach_copy_(self._shards, self._places)
        return all_true(self._flags)
