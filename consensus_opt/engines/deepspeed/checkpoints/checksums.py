"""Checksums of a ZeRO checkpoint that do not depend on how it is sharded.

A conversion computes them from the old files, and again from what it has made of them. No rank has
to hold a whole parameter for that, or to see another node's disk.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from consensus_opt.engines.deepspeed.checkpoints import saves, shards

_CHUNK = 2**22
_MODULUS = 2**64


class Checksum(NamedTuple):
    """The number of values, the sum of their bits, and that sum weighted by their positions."""

    length: int = 0
    total: int = 0
    weighted: int = 0

    def followed_by(self, other: Checksum) -> Checksum:
        """Return the checksum of the two sequences one after the other."""
        total = self.total + other.total
        weighted = self.weighted + other.weighted + self.length * other.total
        return Checksum(self.length + other.length, total % _MODULUS, weighted % _MODULUS)


class Entry(NamedTuple):
    """Says what a checksum or a text describes: one ``key`` in the state of an ``owner``."""

    key: str
    owner: str

    def __str__(self) -> str:
        return f"{self.key} of {self.owner}"


Contents = dict[Entry, Checksum | str]
"""A checksum for each sharded tensor, and a text for what all shards have in common."""


def checksum(tensor: Tensor) -> Checksum:
    """Return the checksum of a tensor's values in fp32."""
    result = Checksum()
    for chunk in torch.split(tensor.detach().flatten(), _CHUNK):
        bits = chunk.to("cpu", torch.float32).contiguous().view(torch.int32).long()
        positions = torch.arange(len(bits), device="cpu")
        own = Checksum(len(bits), int(bits.sum()), int((bits * positions).sum()))
        result = result.followed_by(own)
    return result


def of_files(folder: Path, rank: int) -> Contents:
    """Return the contents of the files that a rank has saved."""
    sharded_model = folder / f"zero_pp_rank_{rank}_mp_rank_00_model_states.pt"
    has_own_model = sharded_model.exists()
    model = saves.read_lazily(sharded_model) if has_own_model else saves.first_model([folder])
    zero = saves.read_shard(folder, rank)
    contents = of_optimizer(zero, model["param_shapes"], rank, model["dp_world_size"])
    return contents | (_of_model(model, rank) if has_own_model or rank == 0 else {})


def of_optimizer(
    zero: dict[str, Any], shapes: list[dict[str, Any]], rank: int, ranks: int
) -> Contents:
    """Return the contents of the state dict of ZeRO's optimizer on one rank."""
    found: Contents = {}
    for name, masters, moments, scalars in shards.parts(zero, shapes, rank, ranks):
        found[Entry("the master weights", name)] = checksum(masters)
        found |= {Entry(repr(key), name): checksum(value) for key, value in moments.items()}
        found |= {Entry(repr(key), name): text for key, text in shards.described(scalars).items()}
    for number, group in enumerate(shards.base_optimizer(zero)["param_groups"]):
        settings = shards.described(group).items()
        found |= {Entry(repr(key), f"parameter group {number}"): text for key, text in settings}
    return found


def _of_model(model: dict[str, Any], rank: int) -> Contents:
    """Return the counters, buffers and frozen weights in a rank's model file."""
    frozen = model.get("frozen_param_shapes") or {}
    tied = model.get("shared_params") or {}
    tensors = {}
    if rank == 0:
        trained = {name for group in model["param_shapes"] for name in group}
        tensors = {name: v for name, v in model["module"].items() if name not in {*trained, *tied}}
    for name, shape in frozen.items():  # stage 3 shards them, and stage 2 has them whole
        fragment = model["frozen_param_fragments"][name].flatten()
        is_whole = name in tensors and tensors[name].numel() == shape.numel()
        size = shards.part_size(shape, rank, 1 if is_whole else model["dp_world_size"])
        tensors[name] = fragment[:size]
    counters = {key: model[key] for key in ("global_steps", "skipped_steps") if rank == 0}
    found: Contents = {Entry(repr(key), "the engine"): str(v) for key, v in counters.items()}
    values = {name: value for name, value in tensors.items() if torch.is_tensor(value)}
    return found | {Entry("the values", name): checksum(value) for name, value in values.items()}


def joined(ranks: Iterable[Contents]) -> Contents:
    """Return the contents of all ranks; raise ``ValueError`` if they differ in a scalar."""
    whole: Contents = {}
    for contents in ranks:
        for entry, value in contents.items():
            earlier = whole.get(entry)
            if isinstance(earlier, Checksum) and isinstance(value, Checksum):
                whole[entry] = earlier.followed_by(value)
            elif whole.setdefault(entry, value) != value:
                raise ValueError(
                    f"the optimizer's {entry} differs between the shards, and a conversion cannot "
                    "compute it for other shards"
                )
    return whole


def compare(old: Contents, new: Contents) -> None:
    """Raise ``ValueError`` unless everything in ``old`` is the same in ``new``."""
    lost = [str(entry) for entry, value in old.items() if new.get(entry) != value]
    if lost:
        more = f", and {len(lost) - 3} more" if len(lost) > 3 else ""
        raise ValueError(f"the result would differ from it in {', '.join(lost[:3])}{more}")
