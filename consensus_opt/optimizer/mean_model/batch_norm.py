"""BatchNorm statistics of the mean model, from data.

In training, each worker has its own buffers: nothing in a training step reads running statistics.
The mean model needs statistics, though. Their *average* over the workers costs no pass over data,
and is accurate if the workers' weights are close. *Recomputed* statistics are those of the mean
model itself.
"""

from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import update_bn

from consensus_opt.optimizer.mean_model.snapshot import Snapshot
from consensus_opt.transports.raise_on_all_ranks import gather_numbers, raise_on_all_ranks
from consensus_opt.transports.transport import Transport


@dataclass(frozen=True)
class Recompute:
    """BatchNorm statistics of the mean model, from one pass over data on all workers.

    Args:
        batches: This worker's batches, for example its training loader: inputs, or tuples that
            start with the inputs.
        device: Where inputs are sent before the model takes them; None leaves them where they are.

    Note:
        Each worker runs its own batches through the model in training mode, without gradients; the
        statistics are then averaged over all batches of all workers, so that every worker has the
        same, also where numbers of batches differ. ``torch.optim.swa_utils.update_bn`` does the
        pass.
    """

    batches: Iterable[Any]
    device: torch.device | str | None = None

    def run(self, model: nn.Module, transport: Transport) -> None:
        """Replace the statistics; other buffers, modes and momenta stay as they are.

        Raises:
            RuntimeError: On every rank, if one of them failed; with the statistics as before.
            ValueError: On every rank, if there was no batch on any.
        """
        model = getattr(model, "_orig_mod", model)  # of torch.compile
        model = model.module if isinstance(model, DistributedDataParallel) else model
        layers = batch_norms(model)
        with raise_on_all_ranks(transport, "recompute BatchNorm statistics"), ExitStack() as stack:
            stack.callback(Snapshot([model]).restore)
            for module in model.modules():
                stack.callback(setattr, module, "training", module.training)
            for layer in layers:
                stack.callback(setattr, layer, "momentum", layer.momentum)
            update_bn(self.batches, model, self.device)  # type: ignore[arg-type]
            counts = [float(layer.num_batches_tracked) for layer in layers]
            seen = [torch.cat([layer.running_mean, layer.running_var]).double() for layer in layers]
        _average(layers, seen, counts, transport)


Buffers = str | Recompute
"""``"average"``, ``"local"``, or ``Recompute(batches)``."""


def check_buffers(buffers: object, models: Iterable[nn.Module]) -> None:
    """Raise ``ValueError`` if there is no such policy, or no BatchNorm layer to recompute."""
    if isinstance(buffers, Recompute):
        if not any(batch_norms(model) for model in models):
            raise ValueError(
                "buffers is Recompute(...), which needs BatchNorm layers with running statistics, "
                "and there are none; write ConsensusOptimizer(..., model=model), or leave buffers "
                "out"
            )
    elif buffers not in ("average", "local"):
        raise ValueError(
            f"buffers is {buffers!r}; it must be 'average', 'local' or Recompute(batches); write "
            "averaged(buffers=Recompute(loader)) for the BatchNorm statistics of the mean model"
        )


def batch_norms(model: nn.Module) -> list[Any]:
    """Return the BatchNorm layers that have running statistics."""
    found = [module for module in model.modules() if isinstance(module, _BatchNorm)]
    return [layer for layer in found if layer.running_mean is not None]


@torch.no_grad()
def _average(
    layers: list[Any], seen: list[Tensor], counts: list[float], transport: Transport
) -> None:
    """Average the statistics, weighting each worker by its number of batches."""
    totals = gather_numbers(transport, counts).sum(0).tolist()
    if not any(totals):
        raise ValueError(
            "no BatchNorm layer has seen a batch on any rank; give Recompute a loader that is not "
            "empty, and that can be read again (not an exhausted generator)"
        )
    for layer, values, count, total in zip(layers, seen, counts, totals, strict=True):
        if total:
            transport.mean(values.mul_(count / total * transport.size))
            mean, variance = values.chunk(2)
            layer.running_mean.copy_(mean)
            layer.running_var.copy_(variance)
