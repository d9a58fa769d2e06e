"""The tensors with which a model computes, and into which the common model is written."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import in_memory_order, local


class Weights:
    """The parameters of rounds themselves; an engine with master weights has a subclass.

    It holds no optimizer, because a script may free that one before it evaluates.

    Attributes:
        needs_all_shards: Whether ``convert`` is a collective call of a worker's ranks.
        has_whole_tensors: Whether a rank may read the weights without the others of its worker.
    """

    needs_all_shards = False
    has_whole_tensors = True

    def __init__(self, models: Sequence[nn.Module]) -> None:
        modules = (each for model in models for each in model.modules())
        self._sharded = [each for each in modules if hasattr(each, "_get_fsdp_state")]

    def tensors(self, x: Buckets) -> list[Tensor]:
        """Return the weights that follow from these parameters."""
        return x.tensors

    def convert(self, x: Buckets, rows: list[Tensor]) -> list[Tensor]:
        """Return the values that ``tensors`` would have, if the parameters had these rows."""
        return rows

    def extra_bytes(self, x: Buckets) -> int:
        """Return the memory that the common model takes while it is in place."""
        return x.nbytes

    def refresh(self) -> None:
        """Drop what was derived from the weights: FSDP's all-gathered copies, and caches."""
        for module in self._sharded:
            module.reshard()  # type: ignore[operator]
        torch.clear_autocast_cache()
        parametrize._cache.clear()


def storage_of(tensor: Tensor) -> Tensor:
    """Return a rank's values of a tensor in memory order; autograd notices no write to them."""
    return in_memory_order(local(tensor).data)
