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

from collections.abc import Iterator, Sequence
from itertools import chain

import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.compression.parameters.blocks import Blocks
from consensus_opt.compression.parameters.factors import Bases, orthonormal, sides, to_integers
from consensus_opt.compression.parameters.matrices import Split
from consensus_opt.compression.parameters.one_bit import OneBit
from consensus_opt.compression.parameters.plain import Part
from consensus_opt.compression.parameters.signs import BLOCK
from consensus_opt.compression.parameters.transfers import Transfer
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
        self._round = _Round(transport, model, part, self._bases(model.split, rank))
        self.transfers = [transfer for each in self._round.signs for transfer in each.transfers]
        return [tensor for each in self.transfers for tensor in each.tensors()]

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
        sizes = [count * length for count, length in split.joined_shapes(self._rank)]
        means = self._means.to(split.x.device)
        if sum(sizes) != len(means):  # the same values were saved in other shapes
            means = means.new_zeros(sum(sizes))
        factors: list[Tensor] = []
        by_batch = zip(split.batches, means.split_with_sizes(sizes), split.ranks(rank), strict=True)
        for (height, width, places), values, wanted in by_batch:
            for side in sides(values.view(len(places), len(values) // len(places)), height, width):
                missing = wanted - side.shape[-2]
                factors.append(pad(side, (0, 0, 0, missing)) if missing else side)
        bases = list(orthonormal(factors))
        return list(map(Bases, bases[::2], bases[1::2], strict=True))

    def exchange(self) -> Iterator[Pending]:
        """Send one message: over NCCL, the script's own calls would wait behind a second one."""
        yield from Transfer.start(*self.transfers)
        yield from super().exchange()

    @without_autocast()
    def apply(self, x: Buckets, strength: float, may_apply: Tensor | None) -> None:
        sent, self._round = self._round, None
        if sent is None:
            super().apply(x, strength, may_apply)
        elif self._state:
            self._means = sent.apply(self._model_of(x, sent.blocks.group), strength, may_apply)
            self._rank = sent.rank
        self.transfers = []


class _Model:
    """Views of the matrices and of the other values, in the parameters and in the reference.

    It takes over the given residual of the other values' mean, unless that does not fit.
    """

    def __init__(self, split: Split, reference: Sequence[Tensor], residual: Tensor) -> None:
        x = split.x
        self.split = split
        self.matrices = [batch.views(x.rows) for batch in split.batches]
        self.references = [batch.views(reference) for batch in split.batches]
        self.others = Blocks(Buckets(split.others(x.rows), x.batch), split.group)
        self.other_references = split.others(reference)
        self.residual = self.others.zero_residual() if split.batches else _nothing()
        if split.batches and residual.shape == self.residual.shape:
            self.residual = residual.to(x.device).contiguous()


class _Round:
    """One round. The factors and the other values each travel as the model of a ``OneBit``.

    The factors get a reference of zeros, which so receives their mean. The other values get a copy
    of their part of the reference.
    """

    def __init__(self, transport: Transport, model: _Model, part: Part, bases: list[Bases]) -> None:
        split = model.split
        self.rank = split.rank(part)
        self._pull = part.pull
        self._bases = bases
        shape = *transport.batch, sum(split.blocks(self.rank)), BLOCK
        zeros = torch.zeros(shape, dtype=torch.float32, device=split.x.device)
        self._factors = split.joined(zeros, self.rank)
        for i in split.batches_to_send(self.rank, transport):
            bases[i].project(model.matrices[i], model.references[i], self._factors[i])
        each_matrix = chain(*(each.unbind(-2) for each in self._factors))
        self.blocks = blocks = Blocks(Buckets(each_matrix, transport.batch), split.group)
        self._mean = blocks.zeros()
        self.signs = [OneBit().begin(blocks, self._mean, blocks.zero_residual())]
        self.signs[0].encode(transport, blocks.x, Part(bits=split.bits), None)
        if model.others.count:
            copy = model.others.zeros()
            self._other_references = model.others.rows(copy)
            torch._foreach_copy_(self._other_references, model.other_references)
            self.signs.append(OneBit().begin(model.others, copy, model.residual))
            self.signs[1].encode(transport, model.others.x, split.part_of_others(part), None)

    def apply(self, model: _Model, strength: float, may_apply: Tensor | None) -> Tensor:
        """Move the reference and the parameters, and return the mean factors in int8."""
        for signs in self.signs[1:]:
            signs.apply(model.others.x, strength, may_apply)
            torch._foreach_copy_(model.other_references, self._other_references)
        torch._foreach_zero_(self._factors)
        self.signs[0].apply(self.blocks.x, 1.0, None)  # the factors now hold ``mean - own``
        means = model.split.joined(self._mean[(0,) * len(model.split.x.batch)], self.rank)
        pull = self._pull * strength if may_apply is None else may_apply * (self._pull * strength)
        kept: list[Tensor] = []
        for i, batch in enumerate(model.split.batches):
            mean, change = means[i], self._factors[i]
            if self.blocks.group > 1:
                change.add_(mean, alpha=UNBIASED - 1)
                mean *= UNBIASED
            change *= pull
            rounded = map(to_integers, sides(mean, batch.height, batch.width))
            kept.append(torch.cat([each.integers.flatten(1) for each in rounded], 1).flatten())
            self._bases[i].add(mean, model.references[i])
            self._bases[i].add(change, model.matrices[i])
        return torch.cat(kept)


def _nothing() -> Tensor:
    return torch.zeros(0, dtype=torch.int8, device="cpu")
