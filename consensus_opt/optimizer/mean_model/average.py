"""The mean of all workers, swapped in temporarily or permanently (contract C11).

Beside the parameters that are trained, a model has others: frozen layers, BatchNorm statistics, an
exponential moving average of the parameters. Each tensor is averaged if ranks differ in it, and
left alone otherwise, so that neither a frozen base nor the model of identical workers is sent.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any, Literal

import torch
from torch import Tensor, nn

from consensus_opt.compression.parameters.mixing import transfers
from consensus_opt.optimizer import means
from consensus_opt.optimizer.mean_model.batch_norm import Buffers, Recompute, check_buffers
from consensus_opt.optimizer.mean_model.buffers import (
    common_buffers,
    fit_spectral_norms,
    without_mean,
    without_nan,
    without_statistics,
)
from consensus_opt.optimizer.mean_model.estimate import write_estimates
from consensus_opt.optimizer.mean_model.modes import Adapters, Modes
from consensus_opt.optimizer.mean_model.snapshot import Snapshot, make_writable
from consensus_opt.optimizer.mean_model.writes import MeanModelWatch
from consensus_opt.optimizer.views import Workers
from consensus_opt.patching import patched
from consensus_opt.rounds.extensions.optimizer_state import averaged_state
from consensus_opt.rounds.monitoring.unaveraged import warn_of_learning
from consensus_opt.transports.pipeline import Pipeline, broadcast
from consensus_opt.transports.tensors import distinct, has_mean
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.alignment import differing, layouts
from consensus_opt.worker.handshake import Call, common
from consensus_opt.worker.parameters import Named
from consensus_opt.worker.worker import Worker


class MeanModel:
    """Collective calls that form the mean model: ``ConsensusOptimizer`` describes them.

    Attributes:
        models: Modules that are averaged in addition to the trained parameters.
        has_modes: Whether the inner optimizer evaluates other weights than it trains, as a
            schedule-free one does.
        in_place: The ``buffers`` policy while the mean model is swapped in, else None.
        around: Returns a context manager that surrounds each use of the mean model. Its argument
            tells whether the swap is permanent. An engine with master weights updates them there.
        other_buffers: What the buffers other than running statistics get: their "mean", the values
            of "rank 0", or nothing ("local").
        set_aside: Under ``consensus-opt run``, tensors sometimes hold the workers' common model.
            This function returns this worker's own values of those tensors, by ``id``.
    """

    _may_estimate = True

    def __init__(self, inner: Any, workers: Workers) -> None:
        self._inner = inner
        self._workers = workers
        self.models = workers.context.inventory.models
        self.has_modes = all(callable(getattr(inner, mode, None)) for mode in ("train", "eval"))
        self.in_place: Buffers | None = None
        self._evaluation = ExitStack()
        self.around: Callable[[bool], AbstractContextManager[object]] = nullcontext
        self.other_buffers: Literal["mean", "rank 0", "local"] = "mean"
        self.set_aside: Callable[[], Mapping[int, Tensor]] = dict

    @property
    def _worker(self) -> Worker:
        return self._workers.own

    def exactly(self) -> AbstractContextManager[None]:
        """Return a block in which the mean is formed in full precision, whatever the method."""
        return patched(self, _may_estimate=False)

    def check_absent(self, what: str) -> None:
        """Raise ``RuntimeError`` while the mean model is swapped in."""
        if self.in_place is not None:
            raise RuntimeError(
                f"{what} was called inside 'with optimizer.averaged():' or after optimizer.eval(), "
                "where the parameters are the mean model's; leave the block, or write "
                "optimizer.train() first, to have this worker's own back (until then "
                "checkpoint.save_mean() and model.state_dict() save the mean model)"
            )

    def eval(self, buffers: Buffers) -> None:
        if buffers == "average" and self._has_nothing_to_average():
            self._inner.eval()
        elif self.in_place is None:
            self.put_in_place(buffers, self._evaluation)

    def _has_nothing_to_average(self) -> bool:
        """Tell whether ``eval()`` only has to switch the mode of a schedule-free optimizer.

        That holds for identical workers without running statistics. The call then needs no other
        rank, just as without the wrapper.
        """
        layers = (*model.modules() for model in self.models)
        has_statistics = (getattr(layer, "track_running_stats", False) for layer in layers)
        return self.has_modes and self._worker.are_identical and not any(has_statistics)

    def train(self) -> None:
        self._worker.monitor.saves.stop()  # this script knows of the mean model
        self._evaluation.close()
        if self.in_place is None and self.has_modes:
            self._inner.train()

    def put_in_place(self, buffers: Buffers, stack: ExitStack, warns: bool = True) -> None:
        """Put the mean model in place until the stack ends, which restores all values exactly.

        With ``warns``, there is a warning if the script has changed the mean model by then, because
        restoring the values discards the change.
        """
        if buffers == "average" == self.in_place:
            return  # averaging again would add rounding error
        entered = ExitStack()
        entered.enter_context(self.around(False))
        own = entered.enter_context(ExitStack())

        def put() -> None:
            self._handshake(Call.AVERAGED, buffers)
            self._enter(buffers, own, warns)

        with entered:
            self._worker.collectives.atomically(put, lambda: own.close)
            stack.enter_context(entered.pop_all())

    def _enter(self, buffers: Buffers, stack: ExitStack, warns: bool) -> None:
        modes = Modes(self.models)
        context = self._worker.context
        at_first = Snapshot([], modes.written)
        adapters = Adapters(self.models)
        with ExitStack() as undo:
            undo.callback(setattr, self, "in_place", self.in_place)
            undo.callback(adapters.redo)
            with modes.training():
                snapshot = Snapshot(self.models)
                undo.callback(self._restore, modes, snapshot, at_first)
                self._average(buffers, self._may_estimate, snapshot)
                self.in_place = buffers
                trains = any(group.get("train_mode", True) for group in self._inner.param_groups)
                if trains and self.has_modes:
                    self._inner.eval()  # this uses its state, which is averaged by now
                    undo.callback(self._inner.train)
                self.recompute(buffers)
                if warns:
                    watch = MeanModelWatch(context.inventory, modes, adapters, at_first, snapshot)
                    undo.callback(watch.warn)
                undo.callback(adapters.undo)
            if modes.modules:  # their eval() may have put in other weights, such as an EMA
                self._average_again()
            stack.callback(undo.pop_all().close)
        self._worker.monitor.log.note_mean_model()

    def synchronize(self, buffers: Buffers, may_estimate: bool = False) -> None:
        """Set all workers to their mean for good.

        With ``may_estimate``, a compressed exchange may estimate the mean, if the method allows it.
        """
        self.check_absent("synchronize()")

        def replace() -> None:
            self._handshake(Call.SYNCHRONIZE, buffers)
            self._replace(buffers, may_estimate)

        with self.around(True):
            self._worker.collectives.atomically(replace, self._savepoint)

    def _savepoint(self) -> Callable[[], None]:
        """Copy what ``synchronize()`` overwrites, and return what restores it."""
        rounds = self._workers.rounds
        if rounds is not None and rounds.context.method.delay:
            rounds.apply_pending()
        return Snapshot(self.models, [*self._trained(), *self._untrained().values()]).restore

    def distances(self) -> dict[int, float]:
        """Return the exact consensus distance of each parameter, by its ``id``."""
        self.check_absent("consensus_distance()")
        with self.around(False):
            self._handshake(Call.DISTANCE)
            return self._measure()

    def answer(self, call: Call) -> None:
        """Take part in the other ranks' call on a rank without data, after the check of headers."""
        if call is Call.AVERAGED:
            with ExitStack() as stack:
                self._enter("average", stack, warns=False)
        elif call is Call.SYNCHRONIZE:
            self._replace("average")
        elif call is Call.DISTANCE:
            self._measure()

    def _handshake(self, call: Call, buffers: Buffers = "average") -> None:
        """Apply a delayed round that is still in flight, and compare the ranks."""
        context = self._worker.context
        if buffers != "average":
            context.check_outside_join(f"buffers={buffers!r}")
        check_buffers(buffers, self.models)
        self._workers.apply_delayed_round()
        with context.guard.hold():
            untrained = self._frozen() if call is Call.DISTANCE else self._untrained()
            policy = {"buffers": buffers if isinstance(buffers, str) else "Recompute"}
            self._worker.checks.before_call(
                call, layouts(context, "untrained parameter", untrained) | policy
            )

    def _replace(self, buffers: Buffers, may_estimate: bool = False) -> None:
        rounds = self._workers.rounds
        with rounds.writing() if rounds else nullcontext(), Modes(self.models).training():
            make_writable(self.models)
            self._average(buffers, may_estimate)
            if rounds is not None:
                rounds.drop_pending()
            self.recompute(buffers)
        self._worker.monitor.log.note_mean_model()

    def recompute(self, buffers: Buffers) -> None:
        """Give BatchNorm the statistics of the current parameters, if ``buffers`` asks for it."""
        if isinstance(buffers, Recompute):
            for model in self.models:
                buffers.run(model, self._worker.context.transport)

    def _measure(self) -> dict[int, float]:
        context = self._worker.context
        with context.guard.hold():
            parameters = self._parameters(self._frozen())
            measured = means.distances(context, parameters)
        return dict.fromkeys(map(id, distinct(self._trained())), 0.0) | measured

    def _restore(self, modes: Modes, in_training: Snapshot, at_first: Snapshot) -> None:
        if sys.is_finalizing():  # a block that was never left ends with Python
            return
        modes.restore(in_training.restore, at_first.restore)
        self._worker.context.refresh()

    # ------------------------------------------------------------------ what is averaged

    def _trained(self) -> list[Tensor]:
        return self._worker.context.trained(self._worker.state.moved)

    def _frozen(self) -> Named:
        """Return the optimizer's parameters that rounds leave out."""
        context = self._worker.context
        trained = set(map(id, self._trained()))
        context.engine.refresh()  # modules may hold copies derived from the parameters
        found = context.inventory.shared().items()
        return {name: p for name, p in found if id(p) not in trained and has_mean(p)}

    def _untrained(self) -> Named:
        """Return the tensors that the mean model averages like parameters, and rounds do not."""
        context = self._worker.context
        found = self._frozen()
        if self.has_modes:  # what it evaluates is made from parameters and state
            state = [*each for each in averaged_state(context.engine.state, self._trained())]
            found |= {f"state {i}": tensor for i, tensor in enumerate(state)}
        others = context.inventory.untrained().items()
        return found | {f"{name} of the models": p for name, p in others if has_mean(p)}

    def _parameters(self, untrained: Named) -> list[Tensor]:
        """Return the trained and the ``untrained`` tensors in which workers differ; collective."""
        levels = self._worker.context.transport.levels()
        found = [untrained[name] for name in common(levels, untrained)] if untrained else []
        return differing([*self._trained(), *found], levels, self._worker.context.shards)

    @torch.no_grad()
    def _average(
        self, buffers: Buffers, may_estimate: bool, snapshot: Snapshot | None = None
    ) -> None:
        """Write the mean model; the snapshot first gets what is overwritten.

        Every rank of a sharded replica has its own shard of the parameters, and all buffers.
        """
        context = self._worker.context
        rounds = self._workers.rounds
        ranks = [*context.transport.levels(), context.shards]
        with context.guard.hold():
            parameters = self._parameters(self._untrained())
            if snapshot is not None:
                snapshot.add([*(self._trained() if rounds else ()), *parameters])
            if rounds and parameters and may_estimate and not context.method.exact_mean:
                estimated = write_estimates(rounds)
                parameters = [p for p in parameters if id(p) not in estimated]
            self._mean(parameters, [context.transport])
            found = common_buffers(context, ranks) if buffers != "local" else []
            others = set() if self.other_buffers == "mean" else without_statistics(self.models)
            if self.other_buffers == "local":
                found = [buffer for buffer in found if id(buffer) not in others]
            unequal = differing(found, ranks, context.shards)
            unequal = without_nan(context, unequal, ranks)
            if rounds and rounds.state.clock and not others:
                warn_of_learning(rounds.context, unequal)
            of_worker_0 = without_mean(unequal, ranks)
            of_worker_0 |= {id(buffer): buffer for buffer in unequal if id(buffer) in others}
            self._mean([b for b in unequal if id(b) not in of_worker_0], ranks)
            for level in ranks:
                broadcast(level, context.cut(list(of_worker_0.values())))
            context.refresh()
        if of_worker_0 and context.shards.size == 1:
            fit_spectral_norms(self.models)

    @torch.no_grad()
    def _average_again(self) -> None:
        context = self._worker.context
        with context.guard.hold():
            unequal = differing(self._trained(), context.transport.levels(), context.shards)
            if unequal:
                self._mean(unequal, [context.transport])
                context.refresh()

    @torch.no_grad()
    def state_dict_of(self, model: nn.Module) -> dict[str, Any]:
        """Return the model's state dict while the mean model is swapped in; collective.

        Parameters that another optimizer trains are not swapped, so the result has averaged copies
        of them.
        """
        context = self._worker.context
        state = model.state_dict()
        levels = context.transport.levels()
        held = model.state_dict(keep_vars=True)
        names = [name for name, tensor in held.items() if id(tensor) in context.inventory.foreign]
        with context.guard.hold():
            shared = context.inventory.named(held[name] for name in common(levels, names))
            unequal = differing([p for p in shared.values() if has_mean(p)], levels, context.shards)
            copies = {id(p): p.detach().clone() for p in unequal}
            self._mean(list(copies.values()), [context.transport])
        state.update({name: copies[id(held[name])] for name in names if id(held[name]) in copies})
        return state

    def _mean(self, tensors: Sequence[Tensor], transports: Sequence[Transport]) -> None:
        buckets = self._worker.context.cut(tensors)
        for transport in transports:
            if transport.size > 1:
                Pipeline(transfers(transport, buckets, None), transport.window).wait()
        buckets.store()
