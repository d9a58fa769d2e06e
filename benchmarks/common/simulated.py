"""Simulated workers for models with convolutions."""

import torch
from torch import Tensor
from torch.func import functional_call

from consensus_opt.simulation import Simulation

Batch = tuple[Tensor, Tensor]


class OneByOne(Simulation):
    """Computes the workers' gradients in turn: under `vmap` convolutions are slow."""

    def gradients(self, rows: Tensor, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return what `Simulation.gradients` returns."""
        gradients, losses = torch.empty_like(rows), []
        for m, row in enumerate(rows):
            weights = {name: w.requires_grad_() for name, w in self._unflatten(row).items()}
            buffers = {name: each[m] for name, each in self._buffers.items()}
            outputs = functional_call(self.model, weights | buffers, (x[m],))
            losses.append(self._loss(outputs, y[m]))
            found = torch.autograd.grad(losses[-1], list(weights.values()))
            torch.cat([each.flatten() for each in found], out=gradients[m])
        return gradients, torch.stack(losses).detach()
