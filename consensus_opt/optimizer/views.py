"""The classes of ``optimizer.models`` and ``optimizer.workers``."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, SupportsIndex
from weakref import WeakMethod

from torch import nn

from consensus_opt.gradient_sync.worker import IdenticalWorker
from consensus_opt.optimizer import state_dicts
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.transports.buckets import Buckets
from consensus_opt.worker.context import Context
from consensus_opt.worker.handshake import Agreement, Call
from consensus_opt.worker.monitor import Monitor
from consensus_opt.worker.state import State
from consensus_opt.worker.worker import Worker


class Models(list[nn.Module]):
    """A list of modules that tells its optimizer of new ones; a copy of it is a plain list."""

    def __init__(
        self, models: list[nn.Module], added: Callable[[Sequence[nn.Module]], None]
    ) -> None:
        super().__init__(models)
        self._added = WeakMethod(added)

    def append(self, model: nn.Module) -> None:
        self._add(len(self), [model])

    def extend(self, models: Iterable[nn.Module]) -> None:
        self._add(len(self), list(models))

    def insert(self, index: SupportsIndex, model: nn.Module) -> None:
        self._add(index, [model])

    def _add(self, index: SupportsIndex, models: list[Any]) -> None:
        if wrong := [type(model).__name__ for model in models if not isinstance(model, nn.Module)]:
            raise TypeError(
                f"optimizer.models takes torch.nn.Modules, and was given a {wrong[0]}; append the "
                "module inside it, for example optimizer.models.append(model_ema.ema)"
            )
        self[index:index] = models
        if (added := self._added()) is not None:
            added(models)

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


class Workers:
    """What adapters and ``consensus-opt run`` need of an optimizer, whatever its method is.

    Attributes:
        own: This process's worker. A change of the method replaces it.
        own_weights: Returns a block in which the model holds this worker's own weights. Only under
            ``consensus-opt run`` does the model ever hold others between steps.
        after_loading: Call it on all ranks after each worker has loaded its own weights.
    """

    def __init__(self, own: Worker) -> None:
        self.own = own
        self.own_weights: Callable[[], AbstractContextManager[object]] = nullcontext
        self.after_loading: Callable[[], None] = lambda: None

    @property
    def context(self) -> Context:
        return self.own.context

    @property
    def state(self) -> State:
        return self.own.state

    @property
    def monitor(self) -> Monitor:
        return self.own.monitor

    @property
    def engine(self) -> Any:
        """The ``Engine``, which each adapter knows as its own subclass."""
        return self.own.context.engine

    @property
    def shards(self) -> Any:
        """The transport to the other shards of this replica, as the adapter has made it."""
        return self.own.context.shards

    @property
    def rounds(self) -> Rounds | None:
        """This process's worker, if the method takes local steps."""
        return self.own if isinstance(self.own, Rounds) else None

    @property
    def identical(self) -> IdenticalWorker | None:
        """This process's worker, if the method averages gradients."""
        return self.own if isinstance(self.own, IdenticalWorker) else None

    @property
    def has_rounds(self) -> bool:
        """Whether the method takes local steps, and there are other workers to differ from."""
        return self.rounds is not None and self.context.has_peers

    @property
    def are_apart(self) -> bool:
        """Whether the workers should be identical, and still hold the models of another method."""
        return self.identical is not None and not self.own.are_identical

    @property
    def is_left_out(self) -> bool:
        return self.own.collectives.is_left_out

    def atomically[Result](self, call: Callable[[], Result]) -> Result:
        """Run collective calls that an elastic job repeats as a whole if a worker dies in them."""
        return self.own.collectives.atomically(call)

    def save_to(self, path: Path, write: Callable[[Path], object]) -> Path:
        """Run ``write(path)`` as :meth:`atomically` does, and return the path that was written.

        A node that has left its elastic job gets another path, so the members' files are kept.
        """
        return self.own.collectives.save_to(path, write)

    def handshake(self, call: Call, extra: Mapping[str, object] | None = None) -> Agreement:
        """Raise ``RankMismatchError`` on all ranks unless all are in this call; collective.

        ``extra`` describes what else has to be identical.
        """
        self.own.drain()
        with self.context.guard.hold():
            return self.own.checks.before_call(call, extra)

    def skip_to(self, clock: int) -> None:
        """Move the clock on to a step that training has reached without this optimizer."""
        self.own.assign(clock=clock)
        if self.rounds is not None:
            self.rounds.drop_pending()
            self.rounds.begin_period(clock)

    def apply_delayed_round(self) -> None:
        """Apply a round of an earlier step that is still in flight; collective."""
        if self.rounds is not None and self.context.method.delay:
            self.rounds.begin_call()
            self.rounds.apply_pending()

    def expect_averaged_gradients(self) -> None:
        """Take note that the next step's gradients are averaged on purpose, and need no warning."""
        if self.rounds is not None:
            self.rounds.expect_averaged_gradients()

    def with_state(self, inner: dict[str, Any]) -> dict[str, Any]:
        """Return a state dict of the inner optimizer, with the method's state added."""
        return state_dicts.with_own_state(inner, self.own)

    def parameters(self) -> Buckets:
        """Return the parameters that the workers train together."""
        return self.context.participants(self.state.moved).x
