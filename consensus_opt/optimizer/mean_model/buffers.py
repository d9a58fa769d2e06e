"""Which buffers have a mean over the workers (contract C11)."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm

from consensus_opt.advice import advice
from consensus_opt.patching import patched
from consensus_opt.transports.raise_on_all_ranks import gather_numbers
from consensus_opt.transports.tensors import has_mean, layout, local, without_autocast
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.context import Context
from consensus_opt.worker.handshake import common
from consensus_opt.worker.parameters import is_statistic

_POWER_ITERATIONS = 15
"""As many as torch runs when it initializes a layer."""


def common_buffers(context: Context, ranks: Sequence[Transport]) -> list[Tensor]:
    """Return the floating-point buffers that all ranks have in one shape; a collective call.

    Each rank keeps its own values of the other buffers. There is a warning if one of them is saved
    with the model.
    """
    found = context.inventory.buffers().items()
    shape = context.transport.batch
    own = {f"{n}: {layout(b, shape)}": b for n, b in found if has_mean(b)}
    matching = [own.pop(text) for text in common(ranks, own)]
    modules = (module for model in context.inventory.models for module in model.modules() if own)
    unsaved = {id(m._buffers.get(name)) for m in modules for name in m._non_persistent_buffers_set}
    if saved := [text for text, buffer in own.items() if id(buffer) not in unsaved]:
        context.warn_once(
            "buffers",
            f"not all ranks have the buffer '{saved[0]}', so that it has no mean, and each rank "
            "keeps its own"
            + advice("; if it is a cache, write register_buffer(..., persistent=False)"),
        )
    return matching


def without_statistics(models: Sequence[nn.Module]) -> set[int]:
    """Return the ``id`` of each buffer that is no running statistic."""
    return {
        id(buffer)
        for model in models
        for module in model.modules()
        for name, buffer in module.named_buffers(recurse=False)
        if not is_statistic(module, name)
    }


def without_nan(
    context: Context, buffers: Sequence[Tensor], ranks: Sequence[Transport]
) -> list[Tensor]:
    """Return the buffers in which no rank has NaN, and warn of workers with NaN; collective."""
    own = [str(i) for i, buffer in enumerate(buffers) if not local(buffer).isnan().any()]
    healthy = common(ranks, own) if buffers else []
    if len(healthy) < len(buffers):
        hit = context.transport.of_worker(torch.tensor([float(len(own) < len(buffers))]))
        workers = gather_numbers(context.transport, hit.tolist()).nonzero()[:, 0].tolist()
        context.warn_once(
            "buffers with NaN",
            f"workers {workers} have NaN in buffers, which therefore stay each rank's own"
            + advice(
                "; to repair BatchNorm statistics write "
                "optimizer.synchronize(buffers=Recompute(loader))"
            ),
        )
    return [buffers[int(i)] for i in healthy]


def without_mean(buffers: Sequence[Tensor], ranks: Sequence[Transport]) -> dict[int, Tensor]:
    """Return by ``id`` the buffers that are masks or unit vectors on all ranks; collective.

    Their mean would be invalid. The mean model takes worker 0's, as DDP would.
    """
    rows = [list(buffer) if ranks[0].batch else [local(buffer)] for buffer in buffers]
    own = [str(i) for i, row in enumerate(rows) if all(_is_mask(b) or _is_unit(b) for b in row)]
    return {id(buffers[i]): buffers[i] for i in map(int, common(ranks, own))} if buffers else {}


def _is_mask(buffer: Tensor) -> bool:
    zeros = int((buffer == 0).sum())
    return 0 < zeros < buffer.numel() == zeros + int((buffer == 1).sum())


def _is_unit(buffer: Tensor) -> bool:
    """Tell whether all vectors along some axis have length 1: a direction, a queue of keys."""
    axes = [axis for axis, size in enumerate(buffer.shape) if size > 1]
    squares = buffer.abs().double() ** 2
    tolerance = max(1e-5, 2 * torch.finfo(buffer.dtype).eps)
    return any(((squares.sum(axis) - 1).abs() < tolerance).all() for axis in axes)


@without_autocast()
def fit_spectral_norms(models: Sequence[nn.Module]) -> None:
    """Fit the singular vectors of torch's two ``spectral_norm`` to the weights in place."""
    for module in (*model.modules() for model in models):
        for hook in (h for h in module._forward_pre_hooks.values() if isinstance(h, SpectralNorm)):
            for _ in range(_POWER_ITERATIONS):
                hook.compute_weight(module, do_power_iteration=True)
        if isinstance(module, ParametrizationList):
            for norm in (each for each in module if isinstance(each, _SpectralNorm)):
                with patched(norm, training=True):
                    for _ in range(_POWER_ITERATIONS):
                        module()
