"""The tensors with which a model computes, and which hold the common model between the steps."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor, nn
from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.nn.utils import parametrize

from consensus_opt.gradient_sync.storage import Storage
from consensus_opt.optimizer.mean_model.modes import Modes
from consensus_opt.transports.buckets import Buckets
from consensus_opt.transports.tensors import in_memory_order, local
lazy from consensus_opt.engines.fsdp.gradients import ShardStorage, parameter_groups


class Weights:
    """The parameters that rounds average; an engine with master weights has a subclass."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self._models = whole = nn.ModuleList(models)
        self._has_merging_layers = bool(Modes(models).written)
        is_sharded = any(hasattr(module, "_get_fsdp_state") for module in whole.modules())
        self._storage = ShardStorage(list(parameter_groups(whole))) if is_sharded else Storage()

    def tensors(self, x: Buckets) -> list[Tensor]:
        """Return the model's weights that correspond to the averaged parameters ``x``."""
        return x.tensors

    def convert(self, x: Buckets, rows: list[Tensor]) -> list[Tensor]:
        """Return the values that the weights would have if the parameters ``x`` held ``rows``."""
        return rows

    def writable(self) -> AbstractContextManager[None]:
        """Return a block in training mode, because some layers merge weights in ``eval()``."""
        return Modes([self._models]).training() if self._has_merging_layers else nullcontext()

    def after_write(self) -> None:
        """Let the next operations see the weights that have just been written."""
        self._storage.after_write()
        torch.clear_autocast_cache()
        parametrize._cache.clear()

    def release(self) -> None:
        """Drop the copies that an engine has gathered from shards; collective inside a worker."""
        self._storage.release()


def storage_of(tensor: Tensor) -> Tensor:
    """Return a rank's values of a tensor in memory order; autograd notices no write to them."""
    return in_memory_order(local(tensor).data)


def unnoticed_by_autograd(models: Sequence[nn.Module]) -> AbstractContextManager[None]:
    """Return a block that may write the buffers before the backward pass for another optimizer.

    Autograd would refuse that pass if it saw that BatchNorm's statistics have changed, although it
    does not use them.
    """
    buffers = (buffer for model in models for buffer in model.buffers())
    return _unsafe_preserve_version_counter(tuple(b for b in buffers if not b.is_inference()))
