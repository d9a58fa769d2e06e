"""Moves loaded residuals between the ranks, if they were saved for another cut of their gradients.

Releases up to 0.5.0 cut no gradient into a grid, and neither did ``column_scales=False``.

A rank may load alone, so a load cannot communicate. Instead the ranks vote when they first exchange
a gradient, and move its residuals if all of them have loaded such a state. A rank that has loaded
no such state already knows the outcome, and sends its veto without blocking. Residuals of another
cut that are loaded after the vote start at zero.
"""

from collections.abc import Sequence
from warnings import warn

import numpy as np
import torch
from torch import Tensor

from consensus_opt.compression.gradients.columns import BLOCK, Run
from consensus_opt.gradient_sync.layout import Layout
from consensus_opt.gradient_sync.partition import Partition
from consensus_opt.gradient_sync.residuals import ErrorFeedback
from consensus_opt.transports.point_to_point import PointToPoint
from consensus_opt.transports.transport import Done, Pending, Then, Transport


class Resharding:
    """The votes and the moves of one exchange.

    Attributes:
        loaded: The names of the residuals in the latest loaded state, whichever rank has saved it.
    """

    def __init__(self) -> None:
        self.loaded: set[str] = set()
        self._exchanged: set[str] = set()

    @torch.inference_mode(False)  # other threads write to the messages
    def start(
        self,
        layout: Layout,
        residuals: ErrorFeedback,
        inside: Transport,
        across: Transport,
    ) -> Pending:
        """Prepare the residuals of a bucket, and return what is left of the vote; collective."""
        in_grids = [each for each in layout.partitions if each.grid is not None]
        new = [each for each in in_grids if each.name not in self._exchanged]
        self._exchanged.update(each.name for each in new)
        vote: Pending = Done()
        if any(_without_grid(each).residual_name in self.loaded for each in new):
            if _vote_to_move(inside, across):
                for partition in new:
                    _move(partition, residuals, inside, across)
        elif new:
            vote = _start_veto(inside, across)
        if self.loaded:
            _drop_unmoved(in_grids, residuals)
        return vote


def _without_grid(partition: Partition) -> Partition:
    return partition._replace(grid=None)


def _drop_unmoved(in_grids: list[Partition], residuals: ErrorFeedback) -> None:
    for partition in map(_without_grid, in_grids):
        residuals.means.take(partition.residual_name)
        if residuals.sent.take(partition.residual_name):
            warn(
                "some loaded residuals of quantized gradients now belong to other ranks, and start "
                "at zero, which costs one step's rounding; to keep them, load the state on all "
                "ranks before the first backward pass",
                stacklevel=1,
            )


def _vote_to_move(inside: Transport, across: Transport) -> bool:
    """Tell whether all ranks vote for moving the residuals."""
    yes = torch.ones(1, dtype=torch.float32, device="cpu")
    of_nodes = yes.repeat(across.size, 1)
    _start_gather(across, yes, of_nodes).wait()
    of_ranks = inside.gather(of_nodes.amin(0))
    return bool(of_ranks.all())


def _start_veto(inside: Transport, across: Transport) -> Pending:
    """Send the messages of :func:`_vote_to_move` with the other answer, without blocking."""
    no = torch.zeros(1, dtype=torch.float32, device="cpu")
    of_nodes = no.repeat(across.size, 1)
    of_ranks = no.repeat(inside.size, 1)
    between_nodes = _start_gather(across, no, of_nodes)
    in_node = inside.start_gather(no, of_ranks)
    return Then(between_nodes, in_node.wait)


def _start_gather(across: Transport, own: Tensor, rows: Tensor) -> Pending:
    """Start to fill the other nodes' rows; the transport's own gather would end ``hvd.join()``."""
    assert isinstance(across, PointToPoint)
    sends = [own.view(torch.uint8)] * across.size
    return across.start_all_to_all(sends, rows.view(torch.uint8).unbind())


def _move(used: Partition, residuals: ErrorFeedback, inside: Transport, across: Transport) -> None:
    """Gather the residuals of one gradient on the host, and keep those of this rank's new runs."""
    other = _without_grid(used)
    before = [other.runs(rank) for rank in range(inside.size)]
    held = before[inside.rank]
    wanted = used.runs(inside.rank)
    most = max(run.blocks for runs in before for run in runs)

    sent = _padded(residuals.sent.take(other.residual_name), held, most)
    whole = _assemble(sent, before, inside)
    residuals.sent.put(used.residual_name, [whole[_block_numbers(run)] for run in wanted])
    if used.owners == 1:
        return

    own = _padded(residuals.means.take(other.residual_name), [held[across.rank]], most)
    means = own.repeat(across.size, 1, 1)
    _start_gather(across, own, means).wait()
    whole = _assemble(means, before, inside)
    residuals.means.put(used.residual_name, [whole[_block_numbers(wanted[across.rank])]])


def _padded(found: Sequence[Tensor], runs: list[Run], blocks: int) -> Tensor:
    """Stack the residuals of these runs; they count as zero if they are missing or do not fit."""
    stacked = torch.zeros(len(runs), blocks, BLOCK, dtype=torch.float32, device="cpu")
    if list(map(len, found)) == [run.blocks for run in runs]:
        for target, values in zip(stacked, found, strict=True):
            target[: len(values)] = values
    return stacked


def _assemble(own: Tensor, runs_by_rank: list[list[Run]], inside: Transport) -> Tensor:
    """Return the residuals of a whole gradient, from the stacked ones of each rank; collective."""
    gathered = inside.gather(own.flatten())
    runs = [run for of_rank in runs_by_rank for run in of_rank]
    whole = own.new_empty(sum(run.blocks for run in runs), BLOCK)
    for run, values in zip(runs, gathered.view(len(runs), -1, BLOCK), strict=True):
        whole[_block_numbers(run)] = values[: run.blocks]
    return whole


def _block_numbers(run: Run) -> Tensor:
    """Return which blocks of its gradient a run holds."""
    starts = run.position(np.arange(0, run.length, BLOCK))
    return torch.from_numpy((starts - run.origin) // BLOCK)
