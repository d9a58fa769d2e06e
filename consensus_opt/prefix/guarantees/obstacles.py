"""Finds the habits of a script that need averaged gradients, and that local steps cannot serve."""

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from consensus_opt.optimizer.views import Workers
from consensus_opt.prefix.guarantees.collectives import ScriptCollectives
from consensus_opt.rounds.agreement.alignment import differing
from consensus_opt.rounds.agreement.handshake import Call
from consensus_opt.rounds.engine import Engine
from consensus_opt.transports.tensors import local, norms

COMMUNICATES = "the optimizer's update communicates with other workers"
UNAVERAGED = "the script trains parameters that no optimizer holds, as with master copies"
JOINS = "in DDP's join() a rank without data would miss the rounds"
SHARES_PARAMETERS = "each rank's optimizer holds other parameters"
HIDES_PASS = "the training pass runs no hook of a module, as inside a compiled function"
WRITES_DIFFER = "the script writes other values to the weights on each rank"
REPLACES = "the script keeps replacing the weights, which drops what a worker has yet to send"
UNSEEN_WRITES = "the script writes weights past torch, or through views that nobody can see"
READS_MASTERS = "the script reads DeepSpeed's master weights, which are the worker's own"
AVERAGES_DIFFER = "a moving average of the weights differs between the workers"
REPORTED = ("", COMMUNICATES, HIDES_PASS, REPLACES, UNSEEN_WRITES, READS_MASTERS)
"""A rank may find these alone, and tells the others their place here."""
_TRANSFERS = 3
"""A script may broadcast its weights now and then; in so many steps in a row, it shards updates."""
_CHANGES = 2
"""One change of a parameter may be a load; so many show that it is trained."""


def workers_differ(workers: Workers) -> bool:
    """Tell whether the workers hold different parameters; collective."""
    workers.handshake(Call.DISTANCE)
    with workers.context.guard.hold():
        tensors = workers.parameters().tensors
        return bool(differing(tensors, workers.context.transport.levels(), workers.shards))


class UpdateWatch:
    """Notices collective calls of an optimizer's update that reach beyond this worker.

    That is any call inside ``step()``. Outside of it, only a transfer of the parameters or their
    gradients counts, in several steps in a row.

    Attributes:
        has_communicated: Whether there was such a call.
    """

    def __init__(self, engine: Engine, collectives: ScriptCollectives, worker: set[int]) -> None:
        self.has_communicated = False
        self._engine = engine
        self._collectives = collectives
        self._worker = worker
        self._calls = 0
        self._depth = 0
        self._has_transferred = False
        self._steps_with_transfer = 0
        optimizer = engine.base_optimizer
        if "_optimizer_step_pre_hooks" not in vars(optimizer):  # it has skipped torch's constructor
            return
        optimizer.register_step_pre_hook(self._begin)
        hook = optimizer.register_step_post_hook(self._end)
        # The script's own hooks may log through a collective call.
        optimizer._optimizer_step_post_hooks.move_to_end(hook.id, last=False)

    def begin_step(self) -> None:
        """Count the transfers since the last step, and forget an update that has raised."""
        self._depth = 0
        self._steps_with_transfer = self._steps_with_transfer + 1 if self._has_transferred else 0
        self._has_transferred = False
        self.has_communicated |= self._steps_with_transfer >= _TRANSFERS

    def note_transfer(self, arguments: list[Any], ranks: Collection[int]) -> None:
        """Take note of the script's call, if it sends some of the parameters or gradients."""
        if self._has_transferred or self._worker.issuperset(ranks):
            return
        own = _storages([tensor for p in self._engine.parameters() for tensor in (p, p.grad)])
        self._has_transferred = not own.isdisjoint(_storages(tree_leaves(arguments)))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _count(self, were_of_update: bool) -> None:
        """Take note of the calls since the last count."""
        groups = self._collectives.counts().values()
        calls = sum(each.begun for each in groups if not self._worker.issuperset(each.ranks))
        self.has_communicated |= were_of_update and calls != self._calls
        self._calls = calls

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _begin(self, _: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self._depth += 1
        if self._depth > 1:  # a subclass calls the step of its base class, which has the same hooks
            return None
        self._count(were_of_update=False)
        optimizer, *rest = args
        keywords = {name: self._outside(each) for name, each in kwargs.items()}
        return (optimizer, *map(self._outside, rest)), keywords

    def _outside(self, argument: Any) -> Any:
        """Leave a closure out: it holds the forward and the backward pass."""
        is_closure = callable(argument) and not isinstance(argument, torch.nn.Module)
        return partial(self._call_closure, argument) if is_closure else argument

    @torch.compiler.disable(recursive=False)  # type: ignore[no-untyped-call,untyped-decorator]
    def _call_closure(self, closure: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._count(were_of_update=True)
        try:
            return closure(*args, **kwargs)
        finally:
            self._count(were_of_update=False)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _end(self, *_: Any) -> None:
        self._depth = max(0, self._depth - 1)
        self._count(were_of_update=True)


def _storages(values: Iterable[Any]) -> set[int]:
    """Return the addresses of the memory of the plain tensors among these values."""
    tensors = (local(each) for each in values if isinstance(each, Tensor))
    plain = (each for each in tensors if type(each) in (Tensor, torch.nn.Parameter))
    dense = (each for each in plain if each.layout == torch.strided and each.numel())
    return {each.untyped_storage().data_ptr() for each in dense}


class UnaveragedParameters:
    """Notices that parameters get gradients and change, although no round averages them.

    Those that never change are harmless, as a backbone that a script has not frozen.
    """

    def __init__(self, candidates: Iterable[Tensor] = ()) -> None:
        self.watch(candidates)

    def watch(self, candidates: Iterable[Tensor]) -> None:
        """Begin anew with these parameters."""
        self._candidates = list(candidates)
        self.trained: list[Tensor] = []
        self._norms: Tensor | None = None
        self._changes: Tensor | None = None

    def compare(self, needs_gradient: bool = True) -> None:
        """Compare them with their values in the last backward pass, without waiting for a GPU."""
        trained = [p for p in self._candidates if p.requires_grad]
        trained = [p for p in trained if p.grad is not None or not needs_gradient]
        if not trained:
            return
        now = norms([local(each).detach() for each in trained])
        are_same = list(map(id, trained)) == list(map(id, self.trained))
        if self._norms is not None and are_same and self._norms.device == now.device:
            has_changed = (now - self._norms).abs().gt(0).any().long()
            self._changes = has_changed if self._changes is None else self._changes + has_changed
        self.trained = trained
        self._norms = now

    @property
    def are_trained(self) -> Tensor | bool:
        """Whether the script trains them."""
        return self._changes is not None and self._changes >= _CHANGES
