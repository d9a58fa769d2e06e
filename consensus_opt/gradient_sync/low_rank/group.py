"""The state of the matrices that a backward pass exchanges together.

A *group* holds such matrices of one dtype and device, so that one kernel can serve them all. Each
matrix is a *member*, known by its *number* in the group. A matrix has two *sides*, its rows and its
columns, each with a basis. The sides of all members lie one after the other along one axis.

All processes hold the same bases and matrix ranks, because these follow only from the messages.
They are never loaded, so no load can make processes disagree. Residuals and offsets are each
worker's own.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from consensus_opt.compression.checksums import checksum
from consensus_opt.compression.gradients.low_rank.bases import MAX_SIDE
from consensus_opt.compression.gradients.low_rank.products import Matrix, Products
from consensus_opt.compression.gradients.low_rank.self_check import arithmetic_for
from consensus_opt.compression.gradients.low_rank.sides import CHUNK, Sides
from consensus_opt.gradient_sync.layout import Gradient
from consensus_opt.gradient_sync.low_rank.control import Control, values_of
from consensus_opt.gradient_sync.low_rank.response import SAMPLE_SIDE, Response, Samples
from consensus_opt.transports.tensors import start_copy_to_device

SMOOTHING = 0.75
"""The decay with which an offset follows its residual, because momentum lags too."""
_SPARE_PASSES = 2


class Member(NamedTuple):
    """The matrix inside a gradient: ``height`` rows of ``width`` values, after ``skip`` values.

    It is the whole gradient, unless that is a flat slice which begins or ends inside a row.
    """

    gradient: Gradient
    skip: int
    height: int
    width: int

    @classmethod
    def of(cls, gradient: Gradient, first: int = 0) -> Member | None:
        """Return the matrix in a gradient; None if it has none that factors could shorten.

        If the gradient is a flat slice of its parameter, ``first`` is where it begins there.
        """
        width = gradient.columns
        if not width:
            return None
        skip = -first % width
        height = (gradient.size - skip) // width
        if height < 1 or max(height, width) > MAX_SIDE:
            return None
        if 4 * values_of(height, width, 1) > height * width:
            return None
        return cls(gradient, skip, height, width)

    @property
    def shape(self) -> tuple[int, int]:
        return self.height, self.width

    @property
    def size(self) -> int:
        return self.height * self.width

    def sample(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the rows and columns whose crossings are sampled; all workers pick the same."""
        generator = np.random.RandomState(0)
        rows, columns = (
            np.resize(generator.permutation(size), SAMPLE_SIDE)
            for size in (self.height, self.width)
        )
        return rows, columns

    def sampled_values(self) -> np.ndarray:
        """Return the positions of the sampled values in the flattened matrix."""
        rows, columns = self.sample()
        return np.ravel(rows[:, None] * self.width + columns)


class Group:
    """The low-rank state of matrices whose weights have one dtype and one device.

    ``workers`` is the number of workers in this process, which is 1 unless they are stacked.

    Attributes:
        numbers: The number of each member, by its name.
        matrices: The state of the members that travel as factors, by their numbers.
        own_factors: What each worker sends as factors in this pass, along the ``sides``.
        mean_factors: The mean of the factors over all workers, as last received.
        own_samples: The samples of each worker's gradients in this pass.
        mean_samples: The samples of the averaged gradients in this pass.
        is_exchanged: Whether this pass has exchanged any member.
        missed: The number of backward passes without offsets since the last measurement.
        written: For each member, whether a forward pass has written to its weights.
    """

    def __init__(
        self,
        members: Sequence[Member],
        dtype: torch.dtype,
        device: torch.device,
        workers: int,
        control: Control,
    ) -> None:
        self.members = members
        self.numbers = {each.gradient.name: number for number, each in enumerate(members)}
        self.dtype = dtype
        self.device = device
        self._workers = workers
        self.is_exchanged = False
        self.sides = Sides([each.shape for each in members], self.device)
        self._arithmetic = arithmetic_for(device, dtype, workers)
        self.bases = self._arithmetic.bases(self.sides)
        self._shifts = self._arithmetic.shifts(device)
        self.control = control
        self.response = Response(workers, len(members), dtype, device)
        self.matrices: dict[int, Matrix] = {}
        self._products = Products([])
        self.mean_factors = self._zeros(0, self.sides.length)
        self.own_factors = self._zeros(workers, 0, self.sides.length)
        self.own_samples, self.mean_samples = self._zeros(2, workers, len(members), SAMPLE_SIDE**2)
        self._weight_samples: Tensor | None = None
        self.passes = self.missed = 0
        self._unexchanged = 0  # the backward passes since the last exchange
        self._accumulated = 0  # the most backward passes that one exchange has covered
        self.written = self._zeros(len(members))
        self.checks_writes = True
        self._index_samples()

    def products(self, matrices: Sequence[Matrix]) -> Products:
        """Return the operations on some of the ``matrices``."""
        return self._arithmetic.products(matrices) if matrices else Products([])

    def _zeros(self, *shape: int) -> Tensor:
        return torch.zeros(shape, dtype=torch.float32, device=self.device)

    def _index_samples(self) -> None:
        """Compute the indices of the samples: in the sides, in all weights, and in each matrix."""
        places, values, start = [], [], 0
        for number, member in enumerate(self.members):
            rows, columns = member.sample()
            first_row, first_column = self.sides.starts[2 * number : 2 * number + 2]
            places.append([first_row + rows, first_column + columns])
            workers = np.arange(self._workers)[:, None] * member.size
            values.append(start + workers + member.sampled_values())
            start += self._workers * member.size
        self._sampled_places = start_copy_to_device(np.array(places), self.device)
        self._sampled_weights = start_copy_to_device(np.stack(values, 1), self.device)
        positions = np.stack([each.sampled_values() for each in self.members])
        self._sampled_values = start_copy_to_device(positions, self.device)

    # ------------------------------------------------------------------ a training pass

    def is_current(self, is_backward: bool) -> bool:
        """Count a forward or backward pass, and tell whether the offsets apply to it.

        They do not apply long after the group's last exchange, because the script has then gone on
        with another optimizer.
        """
        self._unexchanged += is_backward
        return self._unexchanged <= 2 * self._accumulated + _SPARE_PASSES

    def shift(self, weights: list[Tensor], is_backward: bool, undo: ExitStack) -> None:
        """Subtract the offsets from the members' weights, until ``undo`` is closed."""
        offsets = {number: each.offset for number, each in self.matrices.items()}
        if is_backward:  # it also samples the weights that have no offset
            of_all = list(map(offsets.get, range(len(weights))))
            saved = self._shifts.subtract(weights, of_all, undo)
            self._weight_samples = saved.take(self._sampled_weights).float()
        elif offsets:
            self._shifts.subtract([weights[each] for each in offsets], [*offsets.values()], undo)

    def offsets_like(self, weights: Sequence[Tensor]) -> list[Tensor]:
        """Return the offsets of the ``matrices``, in the shapes of the members' weights."""
        return [each.offset.view(weights[number].shape) for number, each in self.matrices.items()]

    def watch_writes(self, weights: list[Tensor], frozen: list[Tensor], undo: ExitStack) -> None:
        """Note whether a forward pass, which ends with ``undo``, writes to weights.

        A write to a member would be undone with its offset. One to a ``frozen`` parameter, as to a
        momentum encoder, may carry the offsets of any member out of the pass.
        """
        norms = torch.stack(torch._foreach_norm(weights))
        sums = list(map(checksum, frozen))

        @torch.no_grad()
        def compare() -> None:
            self.written += (torch.stack(torch._foreach_norm(weights)) - norms).abs_() > 0
            for parameter, before in zip(frozen, sums, strict=True):
                self.written += (checksum(parameter) != before).to(self.device)

        undo.callback(compare)

    # ------------------------------------------------------------------ the end of a pass

    def watch(self) -> None:
        """Learn from the samples of the pass that has ended."""
        rows, columns = self.bases.smooth_scales[self._sampled_places].unbind(1)
        scales = (rows[:, :, None] * columns[:, None]).flatten(1)
        weights, self._weight_samples = self._weight_samples, None
        self.response.add(Samples(self.own_samples, self.mean_samples, weights, scales))
        self.own_samples.zero_()  # for a member that the next pass does not exchange
        self.mean_samples.zero_()
        self._accumulated = max(self._accumulated, self._unexchanged)
        self._unexchanged = 0
        self.passes += 1
        self.missed += weights is None
        self.checks_writes = self.is_exchanged = False

    def take_measures(self) -> Tensor:
        """Return each worker's stacked ``Measures`` of the members, with ``written`` appended."""
        residuals = torch.zeros_like(self.own_samples)
        for number, matrix in self.matrices.items():
            residuals[:, number] = matrix.residual.flatten(1)[:, self._sampled_values[number]]
        self.checks_writes = True
        measures = self.response.take_measures(residuals)
        return torch.cat([measures, self.written.expand(self._workers, 1, -1)], 1)

    def follow_ranks(self, loaded: Callable[[str], Tensor | None]) -> None:
        """Give the members the ranks that control has chosen.

        A member whose rank falls to 0 drops its residual. A member that begins to travel as factors
        takes its residual from ``loaded(name)``, if a checkpoint had one.
        """
        ranks = self.control.ranks
        earlier = self.matrices
        self.matrices = {}
        for number, rank in enumerate(ranks):
            if rank:
                matrix = earlier.get(number) or self._new_matrix(number, loaded)
                self.matrices[number] = matrix._replace(rank=rank)
        self._products = self.products(list(self.matrices.values()))
        most = max(ranks)
        of_sides = start_copy_to_device(np.repeat(ranks, 2), self.device)
        of_places = self.sides.spread(of_sides).repeat_interleave(CHUNK)
        is_used = torch.arange(most, device=self.device)[:, None] < of_places
        resized = pad(self.mean_factors, (0, 0, 0, most - len(self.mean_factors)))
        self.mean_factors = torch.where(is_used, resized, 0.0)
        self.own_factors = self._zeros(self._workers, most, self.sides.length)

    def _new_matrix(self, number: int, loaded: Callable[[str], Tensor | None]) -> Matrix:
        member = self.members[number]
        residual = self._zeros(self._workers, member.height, member.width)
        saved = loaded(member.gradient.name)
        if saved is not None and saved.shape == residual.shape:
            residual.copy_(saved)
        offset = torch.zeros_like(residual, dtype=self.dtype)
        return Matrix(0, self.sides.rows(number), self.sides.columns(number), residual, offset)

    def prepare_next_pass(self) -> None:
        """Make the bases and the offsets of the next pass.

        The offset of a matrix follows ``reach * gain * residual``, which under Adam and its like
        is divided by the scales of its row and column. After a spike, only the share ``kept`` of
        the residual stays. ``Response`` explains these numbers. The products get one factor for
        each row and one for each column, and multiply the two, so each has the root of the reach.
        """
        if not self.matrices:
            return
        self.bases.follow(self.mean_factors, self.control.ranks)
        response = self.response
        reach = response.reach * response.gain
        of_matrices = torch.stack([response.kept, reach, response.is_adaptive.float()])
        of_chunks = of_matrices.index_select(2, self.sides.of_chunk // 2)
        kept, reach, is_adaptive = of_chunks.repeat_interleave(CHUNK, 2)
        divisors = torch.where(is_adaptive > 0, self.bases.smooth_scales, 1.0)
        self._products.look_ahead(kept, reach.sqrt_().div_(divisors), SMOOTHING)

    # ------------------------------------------------------------------ checkpoints

    def residuals(self) -> Mapping[str, Tensor]:
        """Return the residuals by name."""
        members = self.members
        return {members[i].gradient.name: each.residual for i, each in self.matrices.items()}
