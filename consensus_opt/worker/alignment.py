"""Collective calls by which ranks agree on which tensors they send, and in what order."""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from consensus_opt.compression.checksums import checksum, checksum_of_sample
from consensus_opt.errors import RankMismatchError
from consensus_opt.transports.raise_on_all_ranks import gather_json, gather_numbers
from consensus_opt.transports.tensors import distinct, has_mean, in_memory_order, layout
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.context import Context
from consensus_opt.worker.handshake import common
from consensus_opt.worker.parameters import Named


def layouts(context: Context, kind: str, tensors: Named) -> dict[str, str]:
    """Describe the shape and dtype of tensors that all ranks must have, sorted by name."""
    return {f"{kind} #{n}": layout(tensors[n], context.transport.batch) for n in sorted(tensors)}


def differing(
    tensors: Sequence[Tensor], levels: Sequence[Transport], shards: Transport | None = None
) -> list[Tensor]:
    """Return the tensors that are not bitwise identical on these ranks, in any of the shards.

    The shards may hold unequally many tensors, as when only one of them has a layer's bias.
    """
    levels = [level for level in levels if level.size > 1]
    if not levels:
        return []
    positions = _differing_positions(tensors, levels) if tensors else []
    if shards is not None and shards.size > 1:
        positions = [*of_shard for of_shard in gather_json(shards, positions)]
    unequal = set(positions)
    return distinct(tensor for position, tensor in enumerate(tensors) if position in unequal)


def _differing_positions(tensors: Sequence[Tensor], levels: Sequence[Transport]) -> list[int]:
    sums = [checksum(tensor, levels[0].batch) for tensor in tensors]
    own = torch.stack([value.to(sums[0].device) for value in sums], dim=-1)
    return _is_unequal(own, levels).nonzero().flatten().tolist()


def _is_unequal(numbers: Tensor, levels: Sequence[Transport]) -> Tensor:
    """Tell for each number whether its lowest value on these ranks differs from its highest."""
    low = high = numbers
    for level in levels:
        low = level.gather(low).amin(0)
        high = level.gather(high).amax(0)
    return low != high


def sent_by_all(context: Context, sends: Sequence[list[Tensor]]) -> list[list[Tensor]]:
    """Leave out the parameters for which some rank has no optimizer state yet.

    ``sends`` has one list for each parameter, with the tensors that this rank would send for it.
    """
    counts = torch.tensor([len(tensors) for tensors in sends], device="cpu")
    differs = _is_unequal(counts, context.transport.levels())
    return [tensors for tensors, is_missing in zip(sends, differs, strict=True) if not is_missing]


def with_common_order(context: Context, names: set[str]) -> Context:
    """Return the context with one order of parameters for all ranks."""
    order = common(context.transport.levels(), context.inventory.shared())
    if missing := names.difference(order):
        context.transport.give_up(
            f"some ranks of a worker lack the parameters {sorted(missing)}; build model and "
            "optimizer from the same arguments on every rank"
        )
    return replace(context, order={name: i for i, name in enumerate(order)})


def with_replicated_parameters(context: Context) -> Context:
    """Return the context with the names of the parameters that all shards of a replica share.

    Such parameters are found by comparing values. Constant tensors are left out, because they prove
    nothing: the shards of a bias of zeros are identical too.
    """
    rows = _flattened(context.inventory.shared())
    varying = {name: row for name, row in rows.items() if (row != row[:1]).any()}
    checksums = [f"{checksum_of_sample([row])} {name}" for name, row in varying.items()]
    names = [text.partition(" ")[2] for text in common([context.shards], checksums)]
    context = replace(context, replicated=common([context.transport], names))
    overlap = gather_numbers(context.shards, [context.has_replicated()])
    return replace(context, shards_overlap=bool(overlap.any()))


def check_order(context: Context) -> None:
    """Raise if ranks hold the same unnamed parameters in different orders."""
    rows = _flattened(context.inventory.shared()).values()
    checksums = [str(checksum_of_sample([row])) for row in rows]
    levels = context.transport.levels()
    have_same_values = common(levels, [" ".join(sorted(checksums))])
    if have_same_values and not common(levels, [" ".join(checksums)]):
        raise RankMismatchError(
            "ranks hold the same parameters in different orders, as when groups are built from a "
            "set, and layers would be averaged with other layers; write ConsensusOptimizer(..., "
            "model=model), which matches them by name, or build the groups from sorted(names)"
        )


def _flattened(tensors: Named) -> Named:
    return {name: in_memory_order(t).reshape(-1) for name, t in tensors.items() if has_mean(t)}
