"""The classes of ``optimizer.models`` and ``optimizer.workers``."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, SupportsIndex
from weakref import WeakMethod

from torch import nn

from consensus_opt.optimizer import state_dicts
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.rounds.monitoring.monitor import Monitor
from consensus_opt.rounds.state import State
from consensus_opt.transports.buckets import Buckets
from consensus_opt.worker.handshake import Agreement, Call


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
    """What adapters and the prefix need of an optimizer, whichever method it has at the time.

    Attributes:
        keeper: Takes the steps of the present method; a change of the method replaces it.
        own_weights: Returns a block in which the model holds this worker's own weights. It does so
            all the time, except under ``consensus-opt run``.
        after_loading: Call it on all ranks after each worker has loaded its own weights.
    """

    def __init__(self, keeper: Keeper) -> None:
        self.keeper = keeper
        self.own_weights: Callable[[], AbstractContextManager[Any]] = nullcontext
        self.after_loading: Callable[[], None] = lambda: None

    @property
    def context(self) -> Context:
        return self.keeper.context

    @property
    def state(self) -> State:
        return self.keeper.state

    @property
    def monitor(self) -> Monitor:
        return self.keeper.monitor

    @property
    def engine(self) -> Any:
        """The ``Engine``, which each adapter knows as its own subclass."""
        return self.keeper.context.engine

    @property
    def shards(self) -> Any:
        """The transport to the other shards of this replica, as the adapter has made it."""
        return self.keeper.context.shards

    @property
    def has_rounds(self) -> bool:
        return self.keeper.has_local_steps and self.context.has_peers

    @property
    def is_left_out(self) -> bool:
        return self.keeper.workers.is_left_out

    def atomically[Result](self, call: Callable[[], Result]) -> Result:
        """Run collective calls that an elastic job repeats as a whole if a worker dies in them."""
        return self.keeper.workers.atomically(call)

    def save_to(self, path: Path, write: Callable[[Path], object]) -> Path:
        """Run ``write(path)`` in that way, without replacing files of an elastic job's members."""
        return self.keeper.workers.save_to(path, write)

    def handshake(self, call: Call, extra: Mapping[str, object] | None = None) -> Agreement:
        """Raise ``RankMismatchError`` on all ranks unless all are in this call; collective.

        ``extra`` describes what else has to be identical.
        """
        self.keeper.drain()
        with self.context.guard.hold():
            return self.keeper.checks.before_call(call, extra)

    def skip_to(self, clock: int) -> None:
        """Move the clock on to a step that training has reached without this optimizer."""
        self.keeper.drop_flight()
        self.keeper.assign(clock=clock)
        self.keeper.begin_period(clock)

    def with_state(self, inner: dict[str, Any]) -> dict[str, Any]:
        """Return a state dict of the inner optimizer, with the method's state added."""
        return state_dicts.with_rounds(inner, self.keeper)

    def parameters(self) -> Buckets:
        """Return the parameters of the next round."""
        return self.context.participants(self.state.moved).x
