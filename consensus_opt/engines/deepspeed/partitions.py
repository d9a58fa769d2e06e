"""Where the values of each weight lie in an engine's master weights, at every ZeRO stage."""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.compression.parameters.matrices import Matrix, mark_matrices, sides_of


class Piece(NamedTuple):
    """The values of a flattened weight that this rank holds, and their start in a flat master."""

    weight: Any
    held: range
    start: int

    @property
    def in_master(self) -> slice:
        return slice(self.start, self.start + len(self.held))


def masters_of(engine: Any) -> Iterator[tuple[Tensor, list[Piece]]]:
    """Yield each flat master of this rank, with the pieces of weights that it holds."""
    find = _at_stage_3 if engine.zero_optimization_stage() == 3 else _below_stage_3
    return find(engine.optimizer)


def _at_stage_3(zero: Any) -> Iterator[tuple[Tensor, list[Piece]]]:
    """Yield the flat masters of stage 3 with their pieces.

    Each weight is padded and cut into one equal piece for each rank. A rank's pieces follow each
    other in its master.
    """
    rank = zero.dp_process_group.rank()
    for weights, master in zip(zero.fp16_groups, zero.fp32_partitioned_groups_flat, strict=True):
        pieces, start = [], 0
        for weight in weights:
            size = weight.partition_numel()
            held = range(rank * size, min(weight.ds_numel, (rank + 1) * size))
            pieces.append(Piece(weight, held, start))
            start += size
        yield master, pieces


def _below_stage_3(zero: Any) -> Iterator[tuple[Tensor, list[Piece]]]:
    """Yield the flat masters below stage 3 with their pieces; without ZeRO there are none.

    Each master is this rank's slice of the concatenated weights of one group.
    """
    groups: Any = getattr(zero, "bit16_groups", None) or getattr(zero, "bf16_groups", ())
    for weights, group in zip(groups, zero.param_groups, strict=False):
        pieces = [_fragment(weight) for weight in weights if getattr(weight, "_hp_mapping", None)]
        yield from ((master, pieces) for master in group["params"])


def _fragment(weight: Any) -> Piece:
    mapping = weight._hp_mapping
    first = int(mapping.lp_fragment_address.start)
    held = range(first, first + int(mapping.lp_fragment_address.numel))
    return Piece(weight, held, int(mapping.hp_fragment_address.start))


def with_masters(optimizer: Any) -> Iterator[tuple[Tensor, Tensor]]:
    """Pair the weights of a 16-bit optimizer with its masters, which may be one flat tensor."""
    for number, weights in enumerate(getattr(optimizer, "fp16_groups", ())):
        masters = optimizer.param_groups[number]["params"]
        if len(masters) < len(weights):
            masters = torch.split(masters[0].detach(), [weight.numel() for weight in weights])
        yield from zip(weights, masters, strict=True)


@torch.no_grad()
def clear_padding(engine: Any) -> None:
    """Zero the padding of stage 3's shards, which is uninitialized and would count in norms."""
    if engine.zero_optimization_stage() != 3:
        return
    for master, pieces in _at_stage_3(engine.optimizer):
        ends = [*(piece.start for piece in pieces[1:]), len(master)]
        for piece, end in zip(pieces, ends, strict=False):
            master[piece.in_master.stop : end].zero_()
            piece.weight.ds_tensor.data.view(-1)[len(piece.held) :].zero_()


def mark_masters(engine: Any) -> None:
    """Tell low-rank messages which whole rows of each weight a flat master holds."""
    for master, pieces in masters_of(engine):
        mark_matrices(master, _whole_rows(pieces))


def _whole_rows(pieces: list[Piece]) -> Iterator[Matrix]:
    for weight, held, start in (piece for piece in pieces if piece.held):
        _, width = sides_of(getattr(weight, "ds_shape", weight.shape))
        rows = range(math.ceil(held.start / width), held.stop // width)
        if rows:
            yield Matrix(start + rows.start * width - held.start, len(rows), width)


def stored_values(engine: Any) -> dict[Tensor, list[Tensor]]:
    """Return views of this rank's part of each weight, for the check that workers are identical.

    Master weights count too, because half precision hides their low bits. Padding does not count,
    because ZeRO never clears it.
    """
    stage = engine.zero_optimization_stage()
    if not stage:
        return {weight: [weight, master] for weight, master in with_masters(engine.optimizer)}
    found: dict[Tensor, list[Tensor]] = {}
    for master, pieces in masters_of(engine):
        for piece in pieces:
            weight = piece.weight
            own = weight.ds_tensor.detach()[: len(piece.held)] if stage == 3 else weight
            found[weight] = [own, master.detach()[piece.in_master]]
    return found
