"""Finds the scripts that rely on averaged gradients, so that local steps cannot serve them.

If all ranks find an obstacle in the same step, the job falls back: it goes on with identical
workers and quantized gradients. An obstacle that only a comparison of the ranks reveals ends the
job, because the ranks' scripts have already gone different ways by then.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from consensus_opt.compression.checksums import checksum
from consensus_opt.optimizer.views import Workers
from consensus_opt.prefix.local_steps.weights import storage_of
from consensus_opt.prefix.watchdog.collectives import ScriptCollectives
from consensus_opt.transports.tensors import local, norms, start_copy_to_host
from consensus_opt.worker.alignment import differing
from consensus_opt.worker.engine import Engine
from consensus_opt.worker.handshake import Call

COMMUNICATES = "the optimizer's update communicates with other workers"
UNAVERAGED = "the script trains parameters that no optimizer holds, as with master copies"
JOINS = "in DDP's join() a rank without data would miss the rounds"
SHARES_PARAMETERS = "each rank's optimizer holds other parameters"
HAS_MODES = "the optimizer's eval() writes weights of its own, which differ between the workers"
HIDES_PASS = "the gradients come from no call of a module in training mode"
STEPS_DIFFER = (
    "the script has left out steps on some ranks only. Each worker has its own gradients, so a "
    "limit on their norm or a test for NaN decides differently on each"
)
MODELS_DIFFER = (
    "the script keeps changing the weights differently on each rank. Each worker has its own "
    "gradients, so masks or updates that the script computes from them differ"
)
READS_MASTERS = "the script reads DeepSpeed's master weights, which are each worker's own"
_CHANGES = 2
"""This many changes show that a parameter is trained; a single change may be a load."""
_SAMPLED_VALUES = 1024
"""The ranks compare up to this many values of each weight."""
_ROUNDINGS = 4
"""A change of up to this many units in the last place counts as rounding, and not as a write."""


def refusal(workers: Workers, reason: str) -> ValueError:
    """Return the error that ends a job whose script cannot take local steps."""
    return ValueError(
        f"{workers.context.method.name} cannot go on after step {workers.state.clock}, because "
        f"{reason}. The script needs identical workers; write --method auto, or method=auto()"
    )


def workers_differ(workers: Workers) -> bool:
    """Tell whether the workers hold different parameters of their own; collective."""
    with workers.own_weights():
        workers.handshake(Call.DISTANCE)
        with workers.context.guard.hold():
            tensors = workers.parameters().tensors
            return bool(differing(tensors, workers.context.transport.levels(), workers.shards))


class WeightSample:
    """Some values of each weight, to which the script's later writes are compared."""

    def __init__(self, weights: Iterable[Tensor]) -> None:
        self._weights = [weight for weight in weights if local(weight).numel()]
        self._before = self._read()

    def _read(self) -> Tensor:
        rows = (storage_of(weight).reshape(-1) for weight in self._weights)
        parts = [row[:: 1 + len(row) // _SAMPLED_VALUES] for row in rows] or [torch.zeros(1)]
        return torch.cat([part.to(parts[0].device) for part in parts])

    def start_checksum(self) -> Callable[[], int]:
        """Start to copy the sampled values to the host, and return a function for their checksum.

        The checksum ignores the rounding error of a write that the script has taken back, as SAM
        does.
        """
        values = self._read()
        if values.shape == self._before.shape:
            before = self._before.to(values)
            precision = max((torch.finfo(weight.dtype).eps for weight in self._weights), default=0)
            rounding = _ROUNDINGS * precision * (before.abs() + before.abs().mean())
            values = torch.where((values - before).abs() <= rounding, before, values)
        on_host = start_copy_to_host(values)
        return lambda: int(checksum(on_host())) % (1 << 52)  # it has to fit into a header


class UpdateWatch:
    """Notices collective calls of an optimizer's update that reach beyond this worker.

    Attributes:
        has_communicated: Whether there was such a call.
    """

    def __init__(self, engine: Engine, collectives: ScriptCollectives, worker: set[int]) -> None:
        self.has_communicated = False
        self._collectives = collectives
        self._worker = worker
        self._calls = 0
        self._depth = 0
        optimizer = engine.base_optimizer
        if "_optimizer_step_pre_hooks" not in vars(optimizer):  # it has skipped torch's constructor
            return
        optimizer.register_step_pre_hook(self._begin)
        hook = optimizer.register_step_post_hook(self._end)
        # The script's own hooks may log through a collective call.
        optimizer._optimizer_step_post_hooks.move_to_end(hook.id, last=False)

    def begin_step(self) -> None:
        """Forget an update that has raised."""
        self._depth = 0

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _count(self, were_of_update: bool) -> None:
        """Count the collective calls since the last count, and note if the update has made any."""
        groups = self._collectives.counts().values()
        calls = sum(group.begun for group in groups if not self._worker.issuperset(group.ranks))
        self.has_communicated |= were_of_update and calls != self._calls
        self._calls = calls

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _begin(self, _: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self._depth += 1
        if self._depth > 1:  # a subclass calls the step of its base class, which has the same hooks
            return None
        self._count(were_of_update=False)
        optimizer, *rest = args
        keywords = {name: self._outside(value) for name, value in kwargs.items()}
        return (optimizer, *map(self._outside, rest)), keywords

    def _outside(self, argument: Any) -> Any:
        """Wrap an argument that is a closure, so that its collective calls are not counted.

        A closure runs the forward and the backward pass, which are not part of the update.
        """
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
    def _end(self, *_: object) -> None:
        self._depth = max(0, self._depth - 1)
        self._count(were_of_update=True)


class UnaveragedParameters:
    """Notices that parameters change, although no optimizer has taken a step with them.

    Parameters that never change are harmless, such as a backbone that the script has not frozen.
    """

    def __init__(self, candidates: Iterable[Tensor]) -> None:
        self._candidates = list(candidates)
        self._trained: list[Tensor] = []
        self._norms: Tensor | None = None
        self._changes: Tensor | None = None

    def compare(self) -> None:
        """Compare the parameters' norms with those of the last call, without waiting for a GPU."""
        trained = [p for p in self._candidates if p.requires_grad]
        if not trained:
            return
        now = norms([local(p).detach() for p in trained])
        are_same = list(map(id, trained)) == list(map(id, self._trained))
        if self._norms is not None and are_same and self._norms.device == now.device:
            has_changed = (now - self._norms).abs().gt(0).any().long()
            self._changes = has_changed if self._changes is None else self._changes + has_changed
        self._trained = trained
        self._norms = now

    @property
    def are_trained(self) -> Tensor | bool:
        """Whether the parameters have changed often enough to count as trained."""
        return self._changes is not None and self._changes >= _CHANGES
