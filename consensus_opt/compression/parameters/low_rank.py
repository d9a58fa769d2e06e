"""Low-rank messages: workers send thin factors of their differences from the reference ``r``.

For each matrix, all workers hold the same orthonormal bases U and V, of k vectors each:

    D_m = x_m - r,    A_m = Q(D_m V),    B_m = Q((D_m - D_m V V^T)^T U),    q_m = A_m V^T + U B_m^T

    r <- r + mean(q),    x_m <- x_m + pull (mean(q) - q_m)

Q is the quantizer of ``signs.py``. As q is linear in the factors, only those are averaged. Then
``mean(A)`` becomes the next U, and ``mean(B)`` the next V: a step of power iteration, which needs
no message of its own. What a round leaves out stays in ``x_m - r``, and is sent later.

The rank k is the highest that fits into the bytes which the round's parts would take as signs. So
control, ``share`` and ``max_bytes`` mean what they mean for signs. The values outside the matrices
go as signs, and so does everything in a round that is large, or too small for rank 1.

Of more than two workers, each averages some blocks of the factors, and quantizes their mean again.
The next round has other bases, so this error cannot be fed back. It is made unbiased instead.

Sources: Vogels et al., "PowerSGD", NeurIPS 2019, and "PowerGossip", arXiv 2008.01425.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.compression.parameters.blocks import Blocks
from consensus_opt.compression.parameters.factors import Bases, Sides, orthonormal, to_integers
from consensus_opt.compression.parameters.matrices import Batch, Split
from consensus_opt.compression.parameters.one_bit import OneBit
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.signs import BLOCK
from consensus_opt.topology.mixing_matrix import MixingMatrix
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import without_autocast
from consensus_opt.transports.transport import Pending, Transport

UNBIASED = 1.12
"""Two bits keep 0.893 of normally distributed values, and this factor restores them."""


class LowRank(OneBit):
    """Sends factors of the matrices of ``x - r``, and signs of the other values.

    Args:
        buffers: Its saved state: the last rank; the mean factors of that round, in int8; the
            residual of the other values' mean; and then the buffers of ``OneBit``.
    """

    def __init__(self, buffers: Sequence[Tensor] = ()) -> None:
        super().__init__(buffers[3:])
        self._rank = int(buffers[0]) if buffers else 0
        self._means = buffers[1] if buffers else _nothing()
        self._residual = buffers[2] if buffers else _nothing()
        self._model: _Model | None = None
        self._round: _Round | None = None

    @property
    def buffers(self) -> list[Tensor]:
        own = [torch.tensor([self._rank], device="cpu"), self._means, self._residual]
        return [*own, *super().buffers] if self._state else []

    def reset(self) -> None:
        super().reset()
        self._rank = 0
        self._means = self._residual = _nothing()
        self._model = None

    @without_autocast()
    def encode(
        self, transport: Transport, x: Buckets, part: Part, mixing: MixingMatrix | None
    ) -> list[Tensor]:
        assert mixing is None  # see Method._check_low_rank
        assert part.steps == 1
        blocks = self._layout(transport, x, is_gossip=False)
        if not self._has_reference(blocks):
            self._make_reference(transport, blocks, is_gossip=False)
        model = self._model_of(x, blocks.group)
        self._round = None
        if not (rank := model.split.rank(part)):
            return super().encode(transport, x, part, None)
        self._transfers = []
        self._round = _Round(model, rank, self._bases(model.split, rank))
        return self._round.encode(transport, part)

    def _model_of(self, x: Buckets, group: int) -> _Model:
        model = self._model
        if model is None or (model.split.x, model.split.group) != (x, group):
            reference = self.reference(x)
            assert reference is not None
            self._model = model = _Model(Split(x, group), reference, self._residual)
            self._residual = model.residual
        return model

    def _bases(self, split: Split, rank: int) -> list[Bases]:
        """Return each batch's bases, from the last mean factors, cut or padded to this rank."""
        last = list(zip(split.batches, split.ranks(self._rank), strict=True))
        sizes = [len(batch.places) * k * (batch.height + batch.width) for batch, k in last]
        means = self._means.to(split.x.device)
        if sum(sizes) != len(means):  # the same values were saved in other shapes
            means = means.new_zeros(sum(sizes))
        factors: list[Tensor] = []
        by_batch = means.split_with_sizes(sizes)
        for (batch, k), values, wanted in zip(last, by_batch, split.ranks(rank), strict=True):
            sides = _sides(batch, values.view(len(batch.places), k * (batch.height + batch.width)))
            factors += [pad(each, (0, 0, 0, wanted - k)) if wanted != k else each for each in sides]
        bases = orthonormal(factors)
        return [Bases(*pair) for pair in zip(bases[::2], bases[1::2], strict=True)]

    def exchange(self) -> Iterator[Pending]:
        return super().exchange() if self._round is None else self._round.exchange()

    def gather_with_gate(
        self, transport: Transport, x: Buckets, gate: Tensor | None
    ) -> Tensor | None:
        if self._round is None:
            return super().gather_with_gate(transport, x, gate)
        for signs in self._round.signs:
            gate = signs.gather_with_gate(transport, x, gate)
        return gate

    @without_autocast()
    def apply(self, x: Buckets, strength: float, gate: Tensor | None) -> None:
        sent, self._round = self._round, None
        if sent is None:
            super().apply(x, strength, gate)
        elif self._state:
            self._means = sent.apply(self._model_of(x, sent.group), strength, gate)
            self._rank = sent.rank


class _Model:
    """Views of the matrices and of the other values, in the parameters and in the reference.

    Attributes:
        residual: The residual of the other values' mean: the given one, unless it does not fit.
    """

    def __init__(self, split: Split, reference: Sequence[Tensor], residual: Tensor) -> None:
        x = split.x
        self.split = split
        self.matrices = [batch.views(x.rows) for batch in split.batches]
        self.references = [batch.views(reference) for batch in split.batches]
        self.others = Blocks(Buckets(split.others(x.rows), x.batch), split.group)
        self.other_references = split.others(reference)
        shape = _residual_shape(self.others)
        if not split.batches:
            self.residual = _nothing()
        elif residual.shape == shape:
            self.residual = residual.to(x.device).contiguous()
        else:
            self.residual = torch.zeros(shape, dtype=torch.bfloat16, device=x.device)


class _Round:
    """One round. The factors and the other values each travel as the model of a ``OneBit``.

    The factors get a reference of zeros, which so receives their mean. The other values get a copy
    of their part of the reference.
    """

    def __init__(self, model: _Model, rank: int, bases: Sequence[Bases]) -> None:
        self.rank = rank
        self.group = model.split.group
        self.signs: list[OneBit] = []
        self._model = model
        self._bases = bases

    def encode(self, transport: Transport, part: Part) -> list[Tensor]:
        """Make the messages, and return the tensors that ``exchange`` uses."""
        model = self._model
        self._pull = part.pull
        sides = map(Bases.project, self._bases, model.matrices, model.references)
        self._factors = list(map(_joined, sides))
        each_matrix = chain(*(each.unbind(-2) for each in self._factors))
        self._blocks = blocks = Blocks(Buckets(each_matrix, transport.batch), self.group)
        self._mean = _zeros(blocks)
        no_residual = self._mean.new_zeros(_residual_shape(blocks), dtype=torch.bfloat16)
        self.signs = [OneBit.starting_from(blocks, self._mean, no_residual)]
        used = self.signs[0].encode(transport, blocks.x, Part(bits=model.split.bits), None)
        if model.others.count:
            copy = _zeros(model.others)
            self._other_references = model.others.rows(copy)
            torch._foreach_copy_(self._other_references, model.other_references)
            self.signs.append(OneBit.starting_from(model.others, copy, model.residual))
            in_turn = model.split.part_of_others(part)
            used += self.signs[1].encode(transport, model.others.x, in_turn, None)
        return used

    def exchange(self) -> Iterator[Pending]:
        """Send one message: over NCCL, the script's own calls would wait behind a second one."""
        return OneBit.exchange_as_one(self.signs)

    def apply(self, model: _Model, strength: float, gate: Tensor | None) -> Tensor:
        """Move the reference and the parameters, and return the mean factors in int8."""
        for signs in self.signs[1:]:
            signs.apply(model.others.x, strength, gate)
            torch._foreach_copy_(model.other_references, self._other_references)
        torch._foreach_zero_(self._factors)
        self.signs[0].apply(self._blocks.x, 1.0, None)  # the factors now hold ``mean - own``
        first_worker = self._mean[(0,) * len(model.split.x.batch)]
        of_matrices = iter(self._blocks.rows(first_worker))
        kept: list[Tensor] = []
        for i, batch in enumerate(model.split.batches):
            mean = torch.stack([next(of_matrices) for _ in batch.places])
            change = self._factors[i]
            if self.group > 1:
                change += mean * (UNBIASED - 1)
                mean *= UNBIASED
            change *= self._pull * strength
            if gate is not None:
                change *= gate
            self._bases[i].add(_sides(batch, mean), model.references[i])
            self._bases[i].add(_sides(batch, change), model.matrices[i])
            for side in _sides(batch, mean):
                to_integers(side)
            kept.append(mean.to(torch.int8).flatten())
        return torch.cat(kept)


def _joined(sides: Sequence[Tensor]) -> Tensor:
    """Return both factors of each matrix as one vector."""
    return torch.cat([each.flatten(-2) for each in sides], -1)


def _sides(batch: Batch, joined: Tensor) -> Sides:
    """Return views of the two factors in such vectors."""
    rank = joined.shape[-1] // (batch.height + batch.width)
    left, right = joined.split_with_sizes([rank * batch.height, rank * batch.width], -1)
    shape = *joined.shape[:-1], rank
    return Sides(left.view(*shape, batch.height), right.view(*shape, batch.width))


def _zeros(blocks: Blocks) -> Tensor:
    x = blocks.x
    return torch.zeros(*x.batch, blocks.count, BLOCK, dtype=torch.float32, device=x.device)


def _residual_shape(blocks: Blocks) -> tuple[int, ...]:
    return *blocks.x.batch, blocks.count // blocks.group if blocks.group > 1 else 0, BLOCK


def _nothing() -> Tensor:
    return torch.zeros(0, dtype=torch.int8, device="cpu")
