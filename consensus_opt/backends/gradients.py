"""``replica_size`` without DistributedDataParallel: under Horovod and MPI.

As with DDP, the ranks of a worker all-reduce buckets of gradients during the backward pass. They
are done when ``backward()`` returns, so clipping and GradScaler see the same gradients on all.

torch's reducer cannot serve. It has to see each forward pass to find unused parameters, and to know
beforehand which gradients are sparse; an optimizer may have no model. So the buckets here are a
prediction from earlier passes, and what that has missed is averaged when the pass has ended.
"""

from __future__ import annotations

from itertools import count
from threading import Lock
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.backends.gradient_buckets import Bucket, fill
from consensus_opt.deprecation import moved
from consensus_opt.transports import Transport

_HOOKS: Any = WeakIdKeyDictionary()
"""The handle of our hook on each parameter: a newer optimizer takes the parameter over."""
_AVERAGERS: WeakKeyDictionary[GradientAverager, None] = WeakKeyDictionary()
"""In the order in which they have connected, which all ranks share."""
_IN_HOOK = Lock()
"""Autograd runs the hooks of each device in a thread of its own."""


class Users:
    """The averagers that send over one transport."""

    def __init__(self, gradients: Transport) -> None:
        self.gradients = gradients
        self.averagers: WeakSet[GradientAverager] = WeakSet()
        self.numbers = count()


class Change(NamedTuple):
    """What the ranks of a worker know of a new gradient."""

    sparse_dim: int  # 0 if it is dense
    place: int  # in the order of the backward pass
    is_sent: bool  # whether every rank has put its final value into a bucket


class GradientAverager:
    """Averages an optimizer's gradients over the ranks of a worker, in each backward pass.

    It skips the passes before the optimizer's ``backward_passes_per_step``-th, if that is set. What
    is not averaged by ``step()`` is averaged there, so a rank may have no batch in a step.

    All ranks make the same calls, whichever gradients they have: they all-reduce each predicted
    bucket in order, gather who has what, and all-reduce the rest.
    """

    _transport: Users | None = None

    def __init__(self, optimizer: Any, transport: Users) -> None:
        self._optimizer = optimizer
        self._hooked: set[Tensor] = set()
        self._averaged: set[Tensor] = set()  # parameters whose gradient has not changed since
        self._arrived: dict[Tensor, int] = {}  # in this pass, each with its place in the order
        self._steps = self._passes = 0
        self._in_pass = self._is_synchronized = False
        self.use(transport)
        self._parameters()
        optimizer.register_step_pre_hook(self._before_step)
        optimizer.register_step_post_hook(self._after_step)
        if optimizer._is_stepping:  # an unpickled optimizer connects in its first step
            self.synchronize()

    def use(self, transport: Users) -> None:
        """Average over this transport from now on."""
        if transport is not self._transport:
            self._transport = transport
            self._users = transport.averagers
            self._users.add(self)
            self._number = next(transport.numbers)
            _AVERAGERS.pop(self, None)
            _AVERAGERS[self] = None
            self.transport = transport.gradients
            self._buckets: list[Bucket] = []
            self._started = 0  # of the buckets
            self._last: set[Tensor] | None = None  # what the last pass has averaged

    def _parameters(self) -> list[Tensor]:
        """Return the parameters in an order that all ranks share, and hook the new ones."""
        named = self._optimizer.workers.inventory.shared()
        for parameter in named.values():
            if parameter not in self._hooked and _can_train(parameter):
                self._hook(parameter)
        return [named[name] for name in sorted(named)]

    def _hook(self, parameter: Any) -> None:
        """Hook a frozen parameter too: the script may unfreeze it before any pass."""
        if parameter in _HOOKS:
            _HOOKS[parameter].remove()
        is_trained = parameter.requires_grad
        parameter.requires_grad_(True)
        _HOOKS[parameter] = parameter.register_post_accumulate_grad_hook(self._on_gradient)
        parameter.requires_grad_(is_trained)
        self._hooked.add(parameter)

    def _on_gradient(self, parameter: Tensor) -> None:
        self._averaged.discard(parameter)
        if self._optimizer.mean_model.in_place is not None:  # one rank may evaluate alone
            return
        self._in_pass = True
        self._is_synchronized = False
        torch.autograd.Variable._execution_engine.queue_callback(_after_backward)
        # The buckets of two optimizers on one transport could interleave differently on each rank.
        if self._is_last(self._passes + 1) and len(self._users) == 1:
            with _IN_HOOK:
                self._arrived.setdefault(parameter, len(self._arrived))
                self._start_buckets(only_complete=True)

    def _is_last(self, passes: int) -> bool:
        expected: int = getattr(self._optimizer, "backward_passes_per_step", 1)
        return passes >= expected or self._optimizer._is_stepping

    def end_pass(self) -> None:
        """Count the backward pass, if it has brought a gradient; after the last one, average."""
        if self._in_pass:
            self._in_pass = False
            self._passes = self._passes + 1
            if self._is_last(self._passes):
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

    def _start_buckets(self, only_complete: bool) -> None:
        while self._started < len(self._buckets):
            bucket = self._buckets[self._started]
            if only_complete and not all(p in self._arrived for p in reversed(bucket.parameters)):
                return
            self._started += 1
            bucket.start(self.transport)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def synchronize(self) -> None:
        """Average the gradients that have changed on any rank, unless that is done; collective."""
        if self._is_synchronized:
            return
        self._start_buckets(only_complete=False)
        sent = {p for bucket in self._buckets for p in bucket.still_current()}
        changed = self._changed_on_any_rank(sent)
        missed = list(fill([p for p in changed if not changed[p].is_sent], self.transport))
        for bucket in missed:
            bucket.start(self.transport)
        for buckets, is_sent in (self._buckets, True), (missed, False):
            sparse_dims = {p: c.sparse_dim for p, c in changed.items() if c.is_sent == is_sent}
            for bucket in buckets:
                bucket.finish(sparse_dims)
        self._predict(changed)
        self._averaged.update(changed)
        self._is_synchronized = True

    def _changed_on_any_rank(self, sent: set[Tensor]) -> dict[Tensor, Change]:
        """Return the parameters with a new gradient; ``sent`` are those in this rank's buckets."""
        parameters = self._parameters()
        new = (None if p in self._averaged else p.grad for p in parameters)
        own = [
            self._steps,
            self._number,
            *(-1 if gradient is None else gradient.sparse_dim() for gradient in new),
        ]
        own += [self._arrived.get(p, 0) for p in parameters]
        own += [p not in sent for p in parameters]
        rows = self.transport.gather(torch.tensor(own, device="cpu"))
        if len(set(steps := rows[:, 0].tolist())) > 1:
            self.transport.give_up(
                f"the ranks of a worker average the gradients of different steps, {steps}; with "
                "replica_size, call backward() and step() equally often on all of them"
            )
        if rows[:, 1].ne(self._number).any():
            self.transport.give_up(
                "the ranks of a worker average the gradients of different optimizers; with "
                "replica_size, a backward pass has to reach the same optimizers on all of them"
            )
        found = zip(parameters, *rows[:, 2:].amax(0).view(3, -1).tolist(), strict=True)
        return {p: Change(dim, place, not unsent) for p, dim, place, unsent in found if dim >= 0}

    def _predict(self, changed: dict[Tensor, Change]) -> None:
        """Expect the gradients that both of the last two passes had, in the order of this one."""
        expected = [p for p in changed if self._last is None or p in self._last]
        is_right = len(expected) == sum(len(bucket.parameters) for bucket in self._buckets)
        if not (is_right and all(changed[p].is_sent for p in expected)):
            self._buckets = []  # free their memory first
            self._buckets += fill(sorted(expected, key=lambda p: changed[p].place), self.transport)
        self._last = set(changed)
        self._started = 0
        self._arrived.clear()


def _after_backward() -> None:
    """Go through the optimizers in one order on all ranks, whichever gradient came first."""
    for averager in list(_AVERAGERS):
        averager.end_pass()


def _can_train(parameter: Tensor) -> bool:
    is_differentiable = parameter.is_floating_point() or parameter.is_complex()
    return is_differentiable and parameter.is_leaf and not parameter.is_inference()


__getattr__ = moved(
    __name__,
    ReplicaTransport="consensus_opt.backends.replicas.ReplicaTransport",
    group_into_workers="consensus_opt.backends.replicas.group_into_workers",
)
