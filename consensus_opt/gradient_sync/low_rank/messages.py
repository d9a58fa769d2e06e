"""Turns a bucket into a short message, and the mean of the messages back into the bucket.

A message begins with the gradients that travel whole, and ends with the factors of the others. It
is averaged like any bucket of ``quantized_gradients()``, so it crosses the same links as often.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.gradients.low_rank.sides import CHUNK
from consensus_opt.compression.gradients.tables import Table
from consensus_opt.gradient_sync.layout import Gradient, Layout, Place
from consensus_opt.gradient_sync.low_rank.control import BITS
from consensus_opt.gradient_sync.low_rank.group import Group
from consensus_opt.gradient_sync.messages import BucketMessages
from consensus_opt.gradient_sync.residuals import Residuals
from consensus_opt.transports.point_to_point import AllToAll
from consensus_opt.transports.transport import Done, Pending, Then, Transport


class Plan:
    """Says where a bucket's gradients go in its short message; valid until a rank changes.

    Attributes:
        layout: The layout of the short message.
        size: The number of values in the short message.
        own_names: The names of the message's parts that are not whole gradients: the factors, and
            the incomplete rows at either end of a flat slice.
        factored: The rank of each matrix that travels as factors, by its number in the group.
    """

    def __init__(self, gradients: Sequence[Gradient], group: Group, place: Place) -> None:
        self.group = group
        self.factored = ranks_of(gradients, group)
        whole: list[Gradient] = []
        self._spans: list[slice] = []  # where each whole piece lies in the bucket
        matrices, chunks, numbers, samples = [], [], [], []
        start = 0
        for gradient in gradients:
            number = group.numbers.get(gradient.name)
            pieces = {gradient: start}
            if number is not None:
                member = group.members[number]
                numbers.append(number)
                samples.append(start + member.skip + member.sampled_values())
            if number is not None and number in self.factored:
                matrices.append(group.matrices[number]._replace(start=start + member.skip))
                chunks.append(group.sides.chunks(number, self.factored[number]))
                end = member.skip + member.size  # a flat slice may begin and end inside a row
                head = Gradient(f"{gradient.name} head", member.skip)
                tail = Gradient(f"{gradient.name} tail", gradient.size - end)
                pieces = {head: start, tail: start + end}
            for piece, first in pieces.items():
                if piece.size:
                    whole.append(piece)
                    self._spans.append(slice(first, first + piece.size))
            start += gradient.size

        device = group.device
        self._products = group.products(matrices)
        self._chunks = Table(np.concatenate(chunks) if chunks else [], device)
        self._numbers = Table(numbers, device)
        self._samples = Table(samples, device)
        self._factor_values = CHUNK * sum(map(len, chunks))
        factors = [Gradient(f"{gradients[0].name} factors", self._factor_values)] * bool(matrices)
        self.layout = Layout((*whole, *factors), BITS, place, device)
        real = {each.name for each in gradients}
        self.own_names = [each.name for each in self.layout.gradients if each.name not in real]
        self.size = sum(each.size for each in self.layout.gradients)

    def shorten(self, flat: Tensor, message: Tensor) -> None:
        """Fill ``message`` from the bucket ``flat``, and sample the worker's own gradients.

        If no matrix is factored, ``message`` is the bucket itself, and only the samples are taken.
        """
        group = self.group
        self._sample(flat, group.own_samples)
        if not self.factored:
            return
        whole, factors = self._parts(message)
        if whole:
            torch._foreach_copy_(whole, [flat[..., span] for span in self._spans])
        self._products.take(flat, group.bases, group.own_factors)
        own = group.own_factors.view(*flat.shape[:-1], -1, CHUNK)
        torch.index_select(own, -2, self._chunks.on_device(), out=factors)

    def restore(self, message: Tensor, flat: Tensor) -> None:
        """Expand the averaged ``message`` into the bucket ``flat``, and sample the mean."""
        group = self.group
        if self.factored:
            whole, factors = self._parts(message)
            if whole:
                torch._foreach_copy_([flat[..., span] for span in self._spans], whole)
            stacked = flat.view(-1, flat.shape[-1])
            mean = factors.view(len(stacked), -1, CHUNK)[0]
            group.mean_factors.view(-1, CHUNK).index_copy_(0, self._chunks.on_device(), mean)
            self._products.expand(group.mean_factors, group.bases, stacked[0])
            if len(stacked) > 1:
                stacked[1:] = stacked[0]
        self._sample(flat, group.mean_samples)

    def _parts(self, message: Tensor) -> tuple[list[Tensor], Tensor]:
        """Return views of the gradients that a message holds whole, and of its factors' chunks."""
        *whole, factors = message.split_with_sizes([g.size for g in self.layout.gradients], -1)
        return whole, torch.unflatten(factors, -1, (-1, CHUNK))

    def _sample(self, flat: Tensor, samples: Tensor) -> None:
        found = flat.view(len(samples), -1)[:, self._samples.on_device()]
        samples.index_copy_(1, self._numbers.on_device(), found.float())


def ranks_of(gradients: Sequence[Gradient], group: Group) -> dict[int, int]:
    """Return the ranks of those gradients that travel as factors, by their numbers in the group."""
    numbers = (group.numbers.get(each.name) for each in gradients)
    return {number: group.matrices[number].rank for number in numbers if number in group.matrices}


@dataclass(eq=False)
class FactorMessages(BucketMessages):
    """The messages of a bucket that is shortened before it is sent, and expanded afterwards.

    Attributes:
        bucket: The gradients. The inherited ``flat`` is the short message in fp32, or the bucket
            itself if no matrix is factored.
    """

    plan: Plan
    bucket: Tensor

    @property
    def plain_bytes(self) -> int:
        return self.bucket.nbytes

    def _residual(self, residuals: Residuals, rows: list[list[int]]) -> Tensor:
        """Return the residuals with the factors' part zeroed, since the bases have changed."""
        residual = super()._residual(residuals, rows)
        if self.plan.factored:
            runs = residual.split_with_sizes([*chain(*rows)])
            count = len(self.layout.gradients)
            torch._foreach_zero_(runs[count - 1 :: count])
        return residual

    def send(self, reduced: Pending, across: AllToAll) -> Pending:
        reduced.wait()
        self.plan.shorten(self.bucket, self.flat)
        return super().send(Done(), across)

    def receive(self, across: AllToAll, sent: Pending) -> Pending:
        received = super().receive(across, sent)
        return Then(received, self._restore) if self.place.ranks == 1 else received

    def decode_shards(self, inside: Transport) -> None:
        super().decode_shards(inside)
        self._restore()

    def simulate(self) -> None:
        self.plan.shorten(self.bucket, self.flat)
        super().simulate()
        self._restore()

    def _restore(self) -> None:
        self.plan.restore(self.flat, self.bucket)
