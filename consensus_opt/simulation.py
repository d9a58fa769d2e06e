"""n virtual workers in one process, with the same optimizer as on a cluster.

All workers' parameters are the rows of one ``(n, P)`` parameter; ``torch.func.vmap`` runs the n
models at once; a ``ConsensusOptimizer`` over a ``StackedTransport`` runs the real methods on them.
"""

import copy
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.functional import cross_entropy

from consensus_opt.errors import integer
from consensus_opt.methods.method import Method
from consensus_opt.optimizer.consensus_optimizer import ConsensusOptimizer
from consensus_opt.topology.mixing_matrix import check_limit
from consensus_opt.transports.stacked import StackedTransport
from consensus_opt.worker.log.telemetry import Sink

Loss = Callable[[Tensor, Tensor], Tensor]
_SGD = partial(torch.optim.SGD, lr=0.1)


class Simulation:
    """Trains ``n`` workers that start from one model.

    Args:
        model: The model; it is not modified. Its parameters must be of one dtype.
        n: Number of workers, at most 2^24; each needs the memory of one training run.
        method: What the workers do, for example ``gossip_sgd("ring")``.
        optimizer: Makes the inner optimizer from a list of parameters. It must work elementwise
            (SGD, Adam, AdamW, ...): the rows of its one parameter are the workers.
        loss: Maps a worker's outputs and targets to a scalar.
        total_steps: Number of steps that training will take, for schedules.
        telemetry: Called with a ``RoundRecord`` after each round.

    Attributes:
        optimizer: The ``ConsensusOptimizer``; give it to learning-rate schedulers.
        flat: The ``(n, P)`` parameter.
    """

    def __init__(
        self,
        model: nn.Module,
        n: int,
        method: Method,
        optimizer: Callable[[list[nn.Parameter]], torch.optim.Optimizer] = _SGD,
        loss: Loss = cross_entropy,
        *,
        total_steps: int | None = None,
        telemetry: Sink | Sequence[Sink] | None = None,
    ) -> None:
        check_limit(integer(n, "n", "n=8"), 2**24, "n", "simulate fewer workers, such as n=64")
        self.model = copy.deepcopy(model)
        self._trainable = {k: p for k, p in self.model.named_parameters() if p.requires_grad}
        row = torch.cat([p.detach().flatten() for p in self._trainable.values()])
        self.n = n
        self.flat = nn.Parameter(row.repeat(n, 1))
        self._buffers = {k: b.expand(n, *b.shape).clone() for k, b in self.model.named_buffers()}
        workers = nn.Module()  # holds all workers' buffers, so that they are averaged too
        for name, buffer in self._buffers.items():
            workers.register_buffer(name.replace(".", "/"), buffer)
        self.optimizer = ConsensusOptimizer(
            optimizer([self.flat]),
            method,
            model=workers,
            transport=StackedTransport(n),
            total_steps=total_steps,
            telemetry=telemetry,
        )
        self._loss = loss

    def step(self, x: Tensor, y: Tensor) -> Tensor:
        """Let each worker take one step on a batch of its own; return their losses before it.

        Inputs ``x`` and targets ``y`` have the shape ``(n, batch, ...)``, and the losses ``(n,)``.
        """
        if len(x) != self.n or len(y) != self.n:
            raise ValueError(
                f"x and y have {len(x)} and {len(y)} rows, and there are {self.n} workers; give "
                "each worker a batch of its own: x of shape (n, batch, ...)"
            )
        self.model.train()
        self.flat.grad, losses = self.gradients(self.flat.detach(), x, y)
        self.optimizer.report_loss(losses)
        self.optimizer.step()
        return losses

    def gradients(self, rows: Tensor, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradients of all workers at ``rows``, shape ``(n, P)``, and their losses."""
        rows = rows.detach().requires_grad_()
        with torch.enable_grad():
            run = vmap(self._loss_of_worker, randomness="different")
            losses, buffers = run(rows, self._buffers, x, y)
            (gradients,) = torch.autograd.grad(losses.sum(), rows)  # rows are independent
        for name, value in buffers.items():
            self._buffers[name].copy_(value.detach())
        return gradients, losses.detach()

    def worker(self, m: int) -> nn.Module:
        """Return a copy of worker ``m``'s model."""
        model = copy.deepcopy(self.model)
        with torch.no_grad():
            for name, value in self._unflatten(self.flat[m]).items():
                model.get_parameter(name).copy_(value)
            for name, value in self._buffers.items():
                model.get_buffer(name).copy_(value[m])
        return model

    def losses(self, x: Tensor, y: Tensor) -> Tensor:
        """Return the loss of each worker on the same data, in ``eval()`` mode; shape ``(n,)``."""
        self.model.eval()
        run = vmap(self._loss_of_worker, in_dims=(0, 0, None, None))
        losses: Tensor = run(self.flat, self._buffers, x, y)[0]
        return losses

    def mean(self) -> nn.Module:
        """Return the mean model, which is the one to evaluate."""
        with self.optimizer.averaged():
            return self.worker(0)

    def _loss_of_worker(self, row: Tensor, buffers: dict[str, Tensor], x: Tensor, y: Tensor) -> Any:
        # One dict, not two: a buffer that the model replaces is written back into it.
        tensors = {**self._unflatten(row), **buffers}
        outputs = functional_call(self.model, tensors, (x,))
        return self._loss(outputs, y), {name: tensors[name] for name in buffers}

    def _unflatten(self, row: Tensor) -> dict[str, Tensor]:
        chunks = torch.split(row, [p.numel() for p in self._trainable.values()])
        items = zip(self._trainable.items(), chunks, strict=True)
        return {name: chunk.view(p.shape) for (name, p), chunk in items}
