"""``replica_size`` without DistributedDataParallel: under Horovod and MPI.

The ranks of a worker average their gradients over the job's own backend. As with DDP, that is done
when ``backward()`` returns, so clipping and GradScaler see the same gradients on all of them.
Unlike with DDP, the all-reduce does not overlap with the backward pass.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.backends.base import BackendTransport
from consensus_opt.backends.replica_size import ReplicaSize, divide
from consensus_opt.transports import HierarchicalTransport, Transport
from consensus_opt.transports.buckets import Buckets

_HOOKS: Any = WeakIdKeyDictionary()
"""The handle of our hook on each parameter: a newer optimizer takes the parameter over."""


def group_into_workers(world: Transport, replica_size: ReplicaSize, local_rank: int) -> Transport:
    """Split Horovod's or MPI's transport over all ranks into workers; collective."""
    if replica_size is None or world.size == 1:
        return world
    assert isinstance(world, BackendTransport)
    workers = divide(world, replica_size, local_rank)
    if len(workers) == world.size:
        return world
    counterparts = [*zip(*workers, strict=True)]
    return ReplicaTransport(world.split(workers), world.split(counterparts), world.split(workers))


class ReplicaTransport(HierarchicalTransport):
    """A hierarchical transport that also averages the gradients of the optimizers that use it.

    Gradients have a transport of their own, because a background round may be using ``inside``.
    """

    def __init__(self, inside: Transport, across: Transport, gradients: Transport) -> None:
        super().__init__(inside, across)
        self._gradients = gradients

    def attach(self, optimizer: Any) -> None:
        if "_gradient_averager" not in vars(optimizer):
            optimizer._gradient_averager = GradientAverager(optimizer, self._gradients)
        optimizer._gradient_averager.transport = self._gradients


class GradientAverager:
    """Averages an optimizer's gradients over the ranks of a transport, after each backward pass.

    It skips the passes before the optimizer's ``backward_passes_per_step``-th, if that is set. What
    is not averaged by ``step()`` is averaged there, so a rank may have no batch in a step.
    """

    def __init__(self, optimizer: Any, transport: Transport) -> None:
        self._optimizer = optimizer
        self.transport = transport
        self._hooked: set[Tensor] = set()
        self._averaged: set[Tensor] = set()  # parameters whose gradient has not changed since
        self._steps = self._passes = 0
        self._in_pass = self._is_synchronized = False
        self._parameters()
        optimizer.register_step_pre_hook(self._before_step)
        optimizer.register_step_post_hook(self._after_step)
        if optimizer._is_stepping:  # an unpickled optimizer connects in its first step
            self.synchronize()

    def _parameters(self) -> list[Tensor]:
        """Return the parameters in an order that all ranks share, and hook the new ones."""
        named = self._optimizer.workers.inventory.shared()
        for parameter in named.values():
            if parameter.requires_grad and parameter not in self._hooked:
                if parameter in _HOOKS:
                    _HOOKS[parameter].remove()
                _HOOKS[parameter] = parameter.register_post_accumulate_grad_hook(self._on_gradient)
                self._hooked.add(parameter)
        return [named[name] for name in sorted(named)]

    def _on_gradient(self, parameter: Tensor) -> None:
        self._averaged.discard(parameter)
        if self._optimizer.mean_model.in_place is None:  # one rank may evaluate alone
            self._in_pass = True
            self._is_synchronized = False
            torch.autograd.Variable._execution_engine.queue_callback(self._after_backward)

    def _after_backward(self) -> None:
        if self._in_pass:  # only the first of a pass's callbacks
            self._in_pass = False
            self._passes = self._passes + 1
            passes = getattr(self._optimizer, "backward_passes_per_step", 1)
            if self._passes >= passes or self._optimizer._is_stepping:
                self.synchronize()

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        if self._passes and not self._is_synchronized and "found_inf" in vars(optimizer):
            raise RuntimeError(
                f"scaler.step() came after {self._passes} backward passes, and "
                f"backward_passes_per_step is {optimizer.backward_passes_per_step}, so the ranks "
                "of a worker may disagree on overflow; set it to the number of passes, or to 1"
            )
        if optimizer.mean_model.in_place is None:  # otherwise step() raises
            self.synchronize()

    def _after_step(self, *_: Any) -> None:
        self._steps = self._steps + 1
        self._passes = 0
        self._is_synchronized = False
        self._averaged.clear()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    @torch.no_grad()
    def synchronize(self) -> None:
        """Average the gradients that have changed on any rank, unless that is done; collective."""
        if self._is_synchronized:
            return
        sparse_dims = self._changed_on_any_rank()
        for p in sparse_dims:
            p.grad = torch.zeros_like(p) if p.grad is None else p.grad.to_dense()
        self._mean([p.grad for p in sparse_dims if p.grad is not None])
        for p, sparse_dim in sparse_dims.items():
            if sparse_dim and p.grad is not None:
                p.grad = p.grad.to_sparse(sparse_dim)
        self._averaged.update(sparse_dims)
        self._is_synchronized = True

    def _changed_on_any_rank(self) -> dict[Tensor, int]:
        """Return the parameters with a new gradient, and its sparse dimensions (0 if dense)."""
        parameters = self._parameters()
        new = (None if p in self._averaged else p.grad for p in parameters)
        own = [-1 if gradient is None else gradient.sparse_dim() for gradient in new]
        rows = self.transport.gather(torch.tensor([self._steps, *own], device="cpu"))
        if len(set(steps := rows[:, 0].tolist())) > 1:
            self.transport.give_up(
                f"the ranks of a worker average the gradients of different steps, {steps}; with "
                "replica_size, call backward() and step() equally often on all of them"
            )
        found = zip(parameters, rows[:, 1:].amax(0).tolist(), strict=True)
        return {p: sparse_dim for p, sparse_dim in found if sparse_dim >= 0}

    def _mean(self, gradients: list[Tensor]) -> None:
        buckets = Buckets(gradients, bucket_bytes=self.transport.bucket_bytes)
        flats = [buckets.read(number) for number in range(len(buckets))]
        started = [self.transport.start_mean(flat, flat) for flat in flats]
        for number, pending in enumerate(started):
            pending.wait()
            buckets.write(number, flats[number])
        buckets.store()
