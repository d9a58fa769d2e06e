"""Scales each layer to a Frobenius norm of 1, as DPPF's paper does before it measures sharpness."""

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from consensus_opt.optimizer.mean_model.batch_norm import Buffers, Recompute, batch_norms
from consensus_opt.optimizer.views import Workers
from consensus_opt.transports.raise_on_all_ranks import check_equally_many
from consensus_opt.transports.transport import total


def layer_sizes(optimizer: Any, normalize: bool | nn.Module, buffers: Buffers) -> list[list[int]]:
    """Return for each trained parameter the sizes of the layers that it contains.

    ``normalize`` is True if each parameter is a layer. If a single flat parameter holds all layers,
    as in a simulation, ``normalize`` is the model that they belong to. ``buffers`` is the mean
    model's policy for buffers.
    """
    if any(map(batch_norms, optimizer.models)) and not isinstance(buffers, Recompute):
        raise ValueError(
            f"normalize scales the layers, and with buffers={buffers!r} BatchNorm would keep "
            "the statistics of the unscaled ones; write buffers=Recompute(loader)"
        )
    workers = optimizer.workers
    widths = [row.shape[-1] for row in workers.parameters().rows]
    if isinstance(normalize, nn.Module):
        sizes = _trained_sizes(normalize.parameters())
        if widths != [sum(sizes)]:
            raise ValueError(
                f"normalize is a model of {sum(sizes)} trained values, and the optimizer has "
                f"{sum(widths)} in {len(widths)} tensors; a model is for a Simulation of it. "
                "Write normalize=True"
            )
        return [sizes]
    if workers.context.transport.batch and len(widths) == 1:
        raise ValueError(
            "normalize is True, and all layers of these stacked workers lie in one tensor; "
            "write normalize=simulation.model"
        )
    weights = sorted(_trained_sizes(workers.engine.weights()))
    if weights and weights != sorted(_trained_sizes(workers.engine.parameters())):
        raise ValueError(
            "normalize needs a tensor for each layer, and the optimizer holds flat copies of "
            "them, as under ZeRO; leave normalize out, or measure in a job without them"
        )
    return [[width] for width in widths]


def scaled(workers: Workers, rows: Sequence[Tensor], sizes: list[list[int]]) -> list[Tensor]:
    """Return a copy of the rows in which each layer has norm 1, unless it is zero; collective."""
    uncounted = workers.parameters().uncounted
    copies = [row.clone() for row in rows]
    views = (torch.split(row, sizes[i], -1) for i, row in enumerate(copies))
    layers = [(i, layer) for i, of_row in enumerate(views) for layer in of_row]
    squares = [v.double().square().sum(-1).cpu() * (i not in uncounted) for i, v in layers]
    check_equally_many(workers.shards, len(squares), "normalize")
    norms = total(torch.stack(squares, -1), workers.shards).sqrt()
    for (_, layer), norm in zip(layers, torch.split(norms, 1, -1), strict=True):
        layer.div_(torch.where(norm > 0, norm, 1.0).to(layer.device))
    return copies


def _trained_sizes(tensors: Iterable[Tensor]) -> list[int]:
    return [tensor.numel() for tensor in tensors if tensor.requires_grad]
