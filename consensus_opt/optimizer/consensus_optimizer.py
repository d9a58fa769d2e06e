"""ConsensusOptimizer: the optimizer that the user holds.

Around the inner step it calls its ``Worker``. That is an ``IdenticalWorker``, which has averaged
its gradients in the backward pass, or ``Rounds``, which communicates when a round is due.
"""

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any
from warnings import warn

import torch
from torch import Tensor, nn

from consensus_opt.backends.launch_order import warn_of_unordered_nccl
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.elastic import find_rounds
from consensus_opt.errors import integer, seconds
from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import as_call
from consensus_opt.migrations import pickles
from consensus_opt.migrations.state_dicts import Saved
from consensus_opt.optimizer import means, state_dicts
from consensus_opt.optimizer.arguments import check_kinds
from consensus_opt.optimizer.change import MethodChanges, worker_for
from consensus_opt.optimizer.connection import Connection
from consensus_opt.optimizer.fall_back import FallBack
from consensus_opt.optimizer.grad_scaler import (
    SCALER_ATTRIBUTES,
    ScaledStep,
    forget,
    refuse_inner_steps,
)
from consensus_opt.optimizer.join import joined, stop_with_others
from consensus_opt.optimizer.mean_model.average import MeanModel
from consensus_opt.optimizer.mean_model.batch_norm import Buffers
from consensus_opt.optimizer.split_models import refuse_split_model, taken_for_replicas
from consensus_opt.optimizer.start import Start, warn_of_lost_state
from consensus_opt.optimizer.state_dicts import KEY
from consensus_opt.optimizer.steps import steps
from consensus_opt.optimizer.views import Models, Workers
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.transports.transport import Transport
from consensus_opt.worker.broadcast import Broadcast
from consensus_opt.worker.engine import Engine
from consensus_opt.worker.handshake import Call
from consensus_opt.worker.log.telemetry import Sink, as_sinks
from consensus_opt.worker.parameters import Inventory
from consensus_opt.worker.step import Step
from consensus_opt.worker.worker import Worker

_SETTINGS = (bool, int, float, str, Tensor, tuple, list, dict)


class _OfInner:
    """Forwards an attribute to the inner optimizer.

    ``__getattr__`` is not enough, because Lightning bypasses it when it looks for the attribute.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, optimizer: ConsensusOptimizer, _: object) -> Any:
        return getattr(optimizer._inner, self._name)


class ConsensusOptimizer(torch.optim.Optimizer):
    """Wraps an optimizer so that its worker sends few bits to the other workers.

    Under ``auto()``, ``quantized_gradients()`` and ``low_rank_gradients()`` the workers average
    their gradients in each backward pass, and stay identical. Under any other method they take
    local steps, and average their parameters in rounds; evaluate and save their mean between
    ``eval()`` and ``train()``.

    All ranks construct it together, with the same method and the same model. With a single worker,
    results are bitwise identical to the inner optimizer's.

    Args:
        optimizer: Any optimizer. With local steps, do not all-reduce its gradients yourself.
        method: For example ``auto()``, ``quantized_gradients()`` or ``controlled_streaming()``.
        model: The module, with or without DistributedDataParallel. Ranks match parameters by its
            names, and the mean model includes its buffers.
        replica_size: Number of ranks per worker, or "node" for all ranks of a node; default 1.
            These ranks average gradients in full precision: through DistributedDataParallel, or
            under Horovod and MPI without it. With NCCL, set ``NCCL_LAUNCH_ORDER_IMPLICIT=1``.
        transport: How to reach the other workers; by default over the initialised backend.
        shards: How to reach the ranks that hold the other shards of this replica; ``transport``
            then reaches the same shard of the other replicas.
        total_steps: Number of steps that training will take, for methods with a schedule.
        broadcast: True starts all workers from rank 0's parameters and buffers; False keeps their
            own. The default is like True, except that methods with identical workers leave alone
            the parameters outside of DDP, and the buffers under DDP, FSDP and DeepSpeed.
        telemetry: Called with a ``RoundRecord`` after each round, or each step of identical
            workers; one callable or several.
        timeout: Seconds to wait for a peer, if ``transport`` is not given. By default the job's
            own, as given to ``init_process_group``; 600 where it has none.
        engine: For adapters: finds the parameters if they are not all in ``optimizer``.

    Attributes:
        models: The modules of the mean model: ``model``, and any that you append on all ranks, such
            as its moving average. Before the first step, appending also broadcasts a module.

    Raises:
        ValueError: If the method does not fit the number of workers, or if the model is split over
            ranks and ``transport`` does not say how.
        RankMismatchError: On every rank, if ranks differ in method or parameters.
    """

    param_groups: Any = _OfInner("param_groups")
    state: Any = _OfInner("state")
    defaults: Any = _OfInner("defaults")
    workers: Workers
    mean_model: MeanModel
    # False if ``consensus-opt run`` has made this optimizer, so that a DDP still gets the hook.
    _is_scripts_own = True
    # Whether torch.distributed.checkpoint has called step() to create the optimizer's state.
    _is_asked_by_dcp = False
    _step_supports_amp_scaling = True
    _surround_step: Callable[[], Callable[[bool], None] | None] | None = None
    """``consensus-opt run`` sets this function, which runs before a step and all of its hooks.

    It may return a second function, which runs after them and is told whether the step succeeded.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        method: Method,
        *,
        model: nn.Module | None = None,
        replica_size: ReplicaSize = None,
        transport: Transport | None = None,
        shards: Transport | None = None,
        total_steps: int | None = None,
        broadcast: bool | Broadcast = Broadcast.DEFAULT,
        telemetry: Sink | Sequence[Sink] | None = None,
        timeout: float | None = None,
        engine: Engine | None = None,
    ) -> None:
        if isinstance(optimizer, ConsensusOptimizer):
            raise TypeError(
                "optimizer is a ConsensusOptimizer already, and one method runs at a time; to "
                "change it, write optimizer.set_method(method). Otherwise wrap the optimizer "
                "inside it: ConsensusOptimizer(optimizer.inner, method)"
            )
        check_kinds(optimizer, method, model, transport, shards, replica_size)
        self._set_up(
            optimizer, method, [] if model is None else [model], engine or Engine(optimizer)
        )
        if total_steps is not None:
            self.total_steps = total_steps
        self._connection.timeout = None if timeout is None else seconds(timeout)
        self._connection.replica_size = replica_size
        self._worker.broadcast = Broadcast.of(broadcast)
        self._worker.monitor.sinks = as_sinks(telemetry)
        found = transport or self._connection.find_transport()
        self._connection.open(found, shards, is_default=transport is None)
        context = self._worker.context
        earlier_rounds = self._connection.earlier_rounds() if context.transport.size > 1 else ""
        if earlier_rounds:
            self._worker.are_identical = False
        holds_only_private = transport is not None and not context.inventory.shared()
        if self._connection.shards > 1 or (holds_only_private and self._worker.route.watch is None):
            context.inventory.share_all()  # this transport connects equal shards, or equal experts
        if transport is None and context.transport.size > 1:
            refuse_split_model(taken_for_replicas(self._worker))
        warn_of_unordered_nccl(context.transport, context.shards, context.engine.parameters())
        self._changes.has_model = model is not None
        self._changes.follow_method()
        self._fall_back.heed_adalora()
        if context.ranks_per_node > 1 and not context.is_elastic:
            self._worker.checks.start([])  # so the node can tell whether all its ranks have loaded
        carried = state_dicts.take_carried(optimizer)
        if carried is not None:
            self._load_own(carried)  # the optimizer was loaded before it was wrapped
            state_dicts.reassign(carried, self._worker)
            if self.workers.rounds is not None:
                warn_of_lost_state(self.workers.rounds.context, carried["worker"])
        self._start.run(earlier_rounds)

    def _set_up(
        self, optimizer: Any, method: Method, models: list[nn.Module], engine: Engine | None = None
    ) -> None:
        super().__init__(optimizer.param_groups, getattr(optimizer, "defaults", {}))
        for name in ("param_groups", "state", "defaults"):
            if hasattr(optimizer, name):  # then they are looked up there each time (C5)
                delattr(self, name)
        self._inner = optimizer
        self._is_stepping = False
        self._scaled: ScaledStep | None = None
        self._last: Step | None = None
        refuse_inner_steps(self, optimizer)
        self._start = Start(self)
        inventory = Inventory(engine or Engine(optimizer), Models(models, self._start.add_models))
        # Only a copy of an optimizer is set up without an engine, and a copy is never a member of
        # an elastic job.
        workers = Workers(worker_for(inventory, method, Rounds if engine is None else find_rounds))
        vars(self).update(workers=workers, mean_model=MeanModel(optimizer, workers))
        self._connection = Connection(self, self.workers, self._is_scripts_own)
        self._changes = MethodChanges(self, self._connection)
        self._fall_back = FallBack(self, self.workers, self._changes)

    @property
    def _worker(self) -> Worker:
        return self.workers.own

    @property
    def inner(self) -> torch.optim.Optimizer:
        """The wrapped optimizer."""
        inner: torch.optim.Optimizer = self._inner
        return inner

    @property
    def step_applied(self) -> bool:
        """Whether the last ``step()`` changed parameters: False after an overflow under AMP."""
        return self._last is None or self._last.is_applied

    @property
    def models(self) -> list[nn.Module]:
        """Modules that belong to the optimizer: see the class."""
        return self.mean_model.models

    @property
    def method(self) -> Method:
        """The ``Method`` in use; ``set_method()`` changes it."""
        return self._worker.context.method

    @property
    def total_steps(self) -> int | None:
        """Number of steps that training will take, or None; set it to one number on all ranks."""
        return self._worker.context.total_steps

    @total_steps.setter
    def total_steps(self, steps: int) -> None:
        example = "total_steps=epochs * len(loader)"
        self._worker.configure(total_steps=integer(steps, "total_steps", example))
        self._worker.monitor.expected_steps = None

    def expect_steps(self, steps: int) -> None:
        """Pass the number of steps that a scheduler or a framework expects; on all ranks.

        It becomes ``total_steps``, unless that is already set or the method's schedules depend on
        it. In either case it warns if the period is longer than the training.
        """
        monitor = self._worker.monitor
        if steps < 1 or (self.total_steps is not None and monitor.expected_steps is None):
            return
        if self.method.ignores_total_steps:
            self.total_steps = steps
        monitor.expected_steps = steps

    @property
    def clock(self) -> int:
        """Calls of ``step()`` so far."""
        return self._worker.state.clock

    @property
    def rounds(self) -> int:
        """Rounds so far."""
        return self._worker.state.rounds

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this process has sent in rounds so far."""
        return self._worker.monitor.log.bytes.in_rounds

    def summary(self) -> dict[str, float]:
        """Return this process's statistics since its first step, without communicating.

        - ``rounds`` and ``bytes_sent``
        - ``link_bytes``: all that this worker has sent to the others, also between rounds
        - ``ddp_bytes``: what an all-reduce of gradients between the workers would have sent
        - ``gradient_bytes``, only if the script still averages gradients between workers: the
          ``ddp_bytes`` of those steps, which ``bytes_sent`` includes
        - ``wait_share``: the fraction of the time up to the last round that this process spent
          waiting, also for other optimizers
        - the latest ``distance``, ``target``, ``bits``, ``push``, ``radius``, ``target_radius`` and
          ``quantization_error``, if the method has them
        - ``differed_at_step``, only if workers that should be identical were found to differ
        """
        return self._worker.monitor.log.figures()

    def log_summary(self) -> None:
        """Print the summary that rank 0 otherwise prints at exit."""
        self._worker.monitor.log.summarize()

    def __repr__(self) -> str:
        workers = self._worker.state.workers
        method = as_call(self.method)
        return f"{type(self).__name__}({method}, workers={workers}) around {self._inner!r}"

    # ------------------------------------------------------------------ the step

    def step(self, *arguments: Any, **keywords: Any) -> Any:
        """Take a step of the inner optimizer, and communicate if a round is due.

        The inner optimizer gets the arguments, usually a closure, and its result is returned.

        Raises:
            RankMismatchError: If ranks differ in parameters, method or clock.
            NotFiniteError: If a worker would send NaN or infinity to the others in a round.
            PeerError: If a peer died or did not answer in time.

        Note:
            With local steps, an overflow under ``GradScaler`` skips the inner step on this rank
            only; the round still runs, because the other ranks are in it.
        """
        arguments = () if arguments == (None,) else arguments
        keywords = {} if keywords == {"closure": None} else keywords
        if not self._worker.context.engine.begin_step():
            self._is_asked_by_dcp = isinstance(self._inner, torch.optim.Optimizer)  # not ZeRO
            return self._inner.step(*arguments, **keywords)
        self.mean_model.check_absent("step()")
        step = self._begin_step(bool(arguments or keywords), torch.compiler.is_compiling())
        loss = step.update(*arguments, **keywords)
        if loss is not None:
            self.report_loss(loss)
        self._end_step(step)
        return loss

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _begin_step(self, has_closure: bool, is_compiled: bool) -> Step:
        has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        if has_gpu and torch.cuda.is_current_stream_capturing():
            raise RuntimeError(
                "step() was called while a CUDA graph is captured: replays would repeat the local "
                "step, and no round would come; capture forward and backward alone, and call "
                "optimizer.step() after graph.replay(). Write torch.cuda.graph(graph, "
                'capture_error_mode="thread_local"), so that a round in the background does not '
                "invalidate the capture"
            )
        self._connection.open()
        self._changes.before_step(self._scaled)
        rounds = self.workers.rounds
        if rounds is not None and rounds.context.join == "stop":
            stop_with_others(rounds)
        self._start.end()
        step = self._scaled or Step(self._inner.step)
        vars(self)["_last"] = step
        step.has_gradients &= not has_closure  # a closure computes them in the inner step
        step.is_compiled = is_compiled or hasattr(self._inner.step, "_torchdynamo_orig_callable")
        self._worker.before_update(step)
        return step

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _end_step(self, step: Step) -> None:
        self._worker.after_update(step)
        self._fall_back.after_step()

    @staticmethod
    def profile_hook_step(func: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap ``step`` and its hooks, in place of torch's function of this name.

        The hooks see unscaled gradients, and a step that raises does not leave the loss scale on
        the optimizer (contract C12). Actions from ``_defer`` run after the last hook.
        """
        hooked = torch.optim.Optimizer.profile_hook_step(func)

        def with_hooks(self: ConsensusOptimizer, /, *arguments: Any, **keywords: Any) -> Any:
            own = vars(self)
            try:
                own["_is_stepping"] = True
                if "found_inf" in own and own["_scaled"] is None:  # subclasses come here twice
                    own["_scaled"] = ScaledStep(self, self._inner)
                result = hooked(self, *arguments, **keywords)
            except BaseException:
                forget(self)
                own.pop("_deferred", None)
                raise
            finally:
                own.update(_scaled=None, _is_stepping=False)
            if "_deferred" in own:
                for action in own.pop("_deferred"):
                    action()
            return result

        @wraps(func)
        def step(self: ConsensusOptimizer, *arguments: Any, **keywords: Any) -> Any:
            end = None if self._surround_step is None else self._surround_step()
            if end is None:
                return with_hooks(self, *arguments, **keywords)
            try:
                result = with_hooks(self, *arguments, **keywords)
            except BaseException:
                end(False)
                raise
            end(True)
            return result

        return step

    def _defer(self, action: Callable[[], None]) -> None:
        """Run an action after the present step and all of its hooks, so that it may add hooks."""
        vars(self).setdefault("_deferred", []).append(action)

    def report_loss(self, loss: float | Tensor) -> None:
        """Report the training loss of this step to methods that use it, such as ``lsgd()``.

        Call it before ``step()``. A loss that a closure returns is reported automatically. Stacked
        workers pass one loss each. Under ``dppf()`` it goes into the records, from which
        ``consensus-opt report`` tells whether the model underfits.
        """
        if self.workers.rounds is not None:
            self.workers.rounds.report_loss(loss)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group to the inner optimizer. Call it on all ranks.

        The next round broadcasts its parameters from rank 0. ``auto()``, ``quantized_gradients()``
        and ``low_rank_gradients()`` have no rounds, so this call broadcasts them. Under
        DistributedDataParallel, each rank keeps those that lie outside of it, unless you have
        passed ``broadcast=True``.
        """
        if "_inner" in vars(self):
            known = {id(p) for p in self._worker.context.engine.start_values()}
            self._inner.add_param_group(param_group)
            new = [p for p in self._worker.context.engine.start_values() if id(p) not in known]
            if self._worker.broadcast:
                self._worker.add_parameters(new)

    # ------------------------------------------------------------------ the inner optimizer

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients; allowed at any time."""
        if set_to_none:  # torch's default; others do not take the argument
            self._inner.zero_grad()
        else:
            self._inner.zero_grad(set_to_none=False)

    def _of_inner(self, name: str) -> Any:
        """Return a setting of the inner optimizer, or ``sync_lookahead``, which is local.

        With identical workers the backward pass communicates, so the inner optimizer's other
        functions are forwarded too, such as those of ``ZeroRedundancyOptimizer``. With local steps
        they raise ``AttributeError``, because they would bypass the communication.
        """
        inner, hint = vars(self).get("_inner"), ""
        if not _is_own(name) and hasattr(inner, name):
            value = getattr(inner, name)
            if name == "sync_lookahead" or value is None or isinstance(value, _SETTINGS):
                return value
            hint = f", and the optimizer inside has; write optimizer.inner.{name}"
            if name.endswith("_step") and hasattr(inner, "base_optimizer"):  # of SAM
                hint = (
                    ", and with that of the optimizer inside no round would come; wrap what takes "
                    "the step: optimizer.base_optimizer = ConsensusOptimizer("
                    "optimizer.base_optimizer, ...)"
                )
            elif "workers" in vars(self) and self.workers.identical is not None:
                return value
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}{hint}")

    if not TYPE_CHECKING:  # it is for scripts, and mypy keeps the package from relying on it
        __getattr__ = _of_inner

    def __setattr__(self, name: str, value: Any) -> None:
        """Forward the assignment if only the inner optimizer has the attribute."""
        own = _is_own(name) or name in vars(self) or hasattr(type(self), name)
        if not own and hasattr(vars(self).get("_inner"), name):
            setattr(self._inner, name, value)
        else:
            super().__setattr__(name, value)

    # ------------------------------------------------------------------ collective calls

    @property
    def transport(self) -> Transport:
        """The transport to the other workers."""
        if not self._connection.is_open:
            raise RuntimeError(
                "this is a copy of an optimizer, and finds the other workers in its first step; "
                "call optimizer.connect() on all ranks to find them now"
            )
        return self._worker.context.transport

    def connect(
        self, transport: Transport | None = None, shards: Transport | None = None
    ) -> Transport:
        """Set the transports to the other workers and to the other shards of this replica.

        Without arguments, it finds the workers if they are not known: in an unpickled copy, and
        after a restart of elastic training.
        """
        self._connection.open(transport, shards)
        if self.transport.drain is not None:  # the caller's messages would mix with those in flight
            self._worker.drain()
        return self.transport

    def set_method(self, method: Method) -> None:
        """Go on with another method; call it on all ranks, between two steps.

        A round in flight is finished first. If the new method needs identical workers, as
        ``auto()``, ``quantized_gradients()``, ``low_rank_gradients()`` and ``diloco()`` do, they
        get the mean of their weights and moments, and worker 0's loss scale. The state of the old
        method is freed. The clock, the scheduler, the log and the records go on, and a checkpoint
        resumes with the new method. With the method that is in use, the call only compares the
        ranks.

        Raises:
            ValueError: On every rank and before anything has changed, if the job cannot take this
                method. As in the constructor, some reasons raise TypeError or RuntimeError.
            RankMismatchError: In the same way, if the ranks pass different methods.
        """
        with self.workers.own_weights():
            self._changes.set_method(method)
        self._fall_back.restart()

    def follow_saved_method(self, saved: Saved) -> None:
        """Take the method that a loaded ``"consensus"`` entry asks for, without communicating."""
        self._changes.follow_saved_method(saved)

    def steps(
        self, stop: int, *stateful: Any, by_time: bool | float = False, every: int | None = None
    ) -> Iterator[int]:
        """Iterate over the steps of the whole training, from the current clock up to ``stop``.

        Args:
            stop: The clock at which training ends; it is also ``total_steps``.
            *stateful: Objects whose ``state_dict()`` a joining node needs, such as schedulers.
            by_time: If True, a period ends when the fastest worker has taken its steps, and
                stragglers skip steps. A number also limits a period to about that many seconds.
            every: With ``by_time``, no worker skips the steps just before and after a multiple of
                this number, or a round. Evaluate and save at those steps.

        Raises:
            RankMismatchError: If the elastic job has another name, model or method.
            PeerError: If that job has ended, or its store does not answer in time.

        Note:
            Where ``CONSENSUS_OPT_STORE`` is set, the node starts or joins an elastic job here, and
            admits others between steps.
        """
        return steps(self, stop, stateful, by_time, every)

    @contextmanager
    def averaged(self, buffers: Buffers = "average") -> Iterator[None]:
        """Swap in the mean model for a ``with`` block, and restore this worker's own afterwards.

        A collective call. Changes to the mean model are undone, with a warning. Under ``auto()``,
        ``quantized_gradients()`` and ``low_rank_gradients()`` the weights are the mean already, so
        changes to them stay.

        Args:
            buffers: "average" averages the floating-point buffers, "local" keeps this worker's, and
                ``Recompute(batches)`` averages them and then recomputes BatchNorm statistics.
        """
        self.connect()
        with ExitStack() as stack:
            self.mean_model.put_in_place(buffers, stack)
            yield

    def eval(self, buffers: Buffers = "average") -> None:
        """Swap in the mean model until ``train()``: ``averaged()`` without a block.

        A collective call; repeating it has no effect. If the inner optimizer has ``eval()`` and
        ``train()`` (Schedule-Free), they are called too. Until ``train()``, calls that need this
        worker's own model raise, such as ``step()``.
        """
        self.connect()
        self.mean_model.eval(buffers)

    def train(self) -> None:
        """Restore this worker's own model after ``eval()``; otherwise it does nothing."""
        self.mean_model.train()

    def synchronize(self, buffers: Buffers = "average") -> None:
        """Set all workers to the mean for good; collective. See ``averaged()`` for ``buffers``."""
        self.connect()
        # Under consensus-opt run this is the final average, which stands in for a saved mean model.
        self.mean_model.synchronize(buffers, may_estimate=not self._is_scripts_own)

    def mean_of(self, value: float | Tensor) -> float:
        """Return the mean of a number over the workers, bitwise identical on all; collective."""
        self.connect()
        return self._worker.collectives.atomically(lambda: means.of_number(self._worker, value))

    def ensemble(self, outputs: Tensor) -> Tensor:
        """Return the mean over the workers of their own models' ``outputs``; a collective call.

        All workers evaluate the same inputs, outside of ``averaged()``. Pass probabilities rather
        than logits, as in ``optimizer.ensemble(model(x).softmax(-1))``. Stacked workers pass one
        row each.
        """
        self.connect()
        self.mean_model.check_absent("ensemble()")
        return self._worker.collectives.atomically(lambda: means.of_outputs(self._worker, outputs))

    def consensus_distance(self) -> float:
        """Return ``Xi = sqrt(mean_m ||x_m - x_A||^2)`` over all parameters, exactly; collective."""
        self.connect()
        distances = self._worker.collectives.atomically(self.mean_model.distances)
        return math.hypot(*distances.values())

    def consensus_distances(self) -> dict[str, float]:
        """Return Xi of each parameter by its name, exactly; a collective call.

        Names are those of ``model``; without one, ``"GROUP.INDEX"`` in the parameter groups.

        Note:
            Their squares add up to the square of :meth:`consensus_distance`.
        """
        names = {
            id(p): f"{g}.{i}"
            for g, group in enumerate(self.param_groups)
            for i, p in enumerate(group["params"])
        }
        for model in self.mean_model.models[:1]:
            names |= {id(p): name for name, p in model.named_parameters()}
        self.connect()
        found = self._worker.collectives.atomically(self.mean_model.distances)
        return {name: found[key] for key, name in names.items() if key in found}

    @contextmanager
    def join(self, uneven: str = "continue") -> Iterator[None]:
        """Wrap a loop (an epoch) in which workers may have different numbers of batches.

        All ranks enter it, with the same value of ``uneven``. A rank that leaves the loop waits
        until the others have left theirs, which may call ``averaged()`` or ``synchronize()``
        meanwhile. Inside the block no round overlaps, and each starts with a check among all ranks.

        - "continue": a worker without data takes part in the others' rounds with its current model.
        - "stop": all workers stop, before the next step that would end in a round. ``step()``
          raises ``EndOfDataError``, which the block catches. If the last batch called
          ``scaler.unscale_``, call ``scaler.update()`` after the block.
        """
        with joined(self._worker, uneven, self._answer_others):
            yield

    def _answer_others(self) -> None:
        """Shadow the collective calls of workers with more data, until all have finished."""
        self.connect()
        call = None
        with self.workers.own_weights():
            while self.transport.size > 1 and call not in (Call.ENDED, Call.ASK):
                call = self._worker.answer()
                self.mean_model.answer(call)
        self._fall_back.refuse_risk()

    # ------------------------------------------------------------------ checkpoints and copies

    def state_dict(self) -> dict[str, Any]:
        """Return the inner optimizer's state dict, and under ``"consensus"`` the wrapper's own.

        The call does not communicate, so for an exact resume each rank must save its own state. The
        first parameter group holds the wrapper's state too, so that you can load an optimizer first
        and wrap it afterwards.
        """
        for pre_hook in self._optimizer_state_dict_pre_hooks.values():
            pre_hook(self)
        self._worker.monitor.saves.note()
        state = self.workers.with_state(self._inner.state_dict())
        # From a flattened state, torch.distributed.checkpoint loads only the keys that a group
        # already has.
        if self._is_asked_by_dcp:
            self.param_groups[0][KEY] = {}
        for post_hook in self._optimizer_state_dict_post_hooks.values():
            state = post_hook(self, state) or state
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state dict of this class, or (with a warning) of the inner optimizer alone.

        A dict with only the key ``"consensus"`` leaves the inner optimizer unchanged. That is for
        loaders that handle only ``"state"`` and ``"param_groups"``.

        If the saved job had called ``set_method()``, this optimizer goes on with that method.
        """
        self.mean_model.check_absent("load_state_dict()")
        state_dict = {**state_dict}  # hooks may change it, and it is the caller's
        for pre_hook in self._optimizer_load_state_dict_pre_hooks.values():
            state_dict = pre_hook(self, state_dict) or state_dict
        own = state_dict.pop(KEY, None)
        carried = None
        if state_dict or own is None:
            state_dicts.restore_indices(state_dict)
            self._inner.load_state_dict(state_dicts.in_own_order(state_dict, self._worker))
            carried = state_dicts.take_carried(self._inner)
        own = own or carried
        if own:
            self._load_own(state_dicts.unpacked(own, carried, self._worker))
            if self.clock:
                self._start.restore_added()
        elif self._worker.needs_own_state:
            self._worker.reset_memory()
            if self._is_scripts_own:  # consensus-opt run counts the earlier steps in other ways
                warn(
                    f"the checkpoint has no {KEY!r} entry: it is of an optimizer without "
                    f"ConsensusOptimizer; the communication clock stays at {self.clock}",
                    stacklevel=2,
                )
        if self.workers.identical is not None:
            self.workers.identical.note_load()
        for post_hook in self._optimizer_load_state_dict_post_hooks.values():
            post_hook(self)

    def _load_own(self, saved: Saved) -> None:
        self.follow_saved_method(saved)
        self._worker.load(saved)

    def reset_memory(self) -> None:
        """Reset the method's state after loading weights alone; call it on all ranks.

        Note:
            It resets what refers to the old weights: the outer optimizer and its start point, the
            moving centre, error feedback, control variates, and a round in flight. The clock and
            the inner optimizer are unchanged. It does not communicate.
        """
        self._worker.reset_memory()

    def __getstate__(self) -> dict[str, Any]:
        context = self._worker.context
        return {
            "held": (self._inner, self.method, list(self.models)),
            "settings": (
                self._connection.timeout,
                self._connection.replica_size,
                int(self._worker.broadcast),
            ),
            "rounds": self._worker.save(),
            "workers": (context.total_steps, self._connection.shards),
            "agreed": {"order": context.order, "whole": context.replicated},
            "has private": context.inventory.has_private,
            "first method": self._changes.first_method,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        state = pickles.upgrade_optimizer(state)
        self._set_up(*state["held"])
        self._connection.timeout, self._connection.replica_size, broadcast = state["settings"]
        self._worker.broadcast = Broadcast(broadcast)
        total_steps, self._connection.shards = state["workers"]
        self._worker.configure(total_steps=total_steps)
        if agreed := state["agreed"]:
            self._worker.configure(order=agreed["order"], replicated=agreed["whole"])
        if not state["has private"]:
            self._worker.context.inventory.share_all()
        self._load_own(state["rounds"])
        self._changes.first_method = state["first method"]

    def __deepcopy__(self, memo: dict[int, Any]) -> ConsensusOptimizer:
        twin = type(self).__new__(type(self))
        memo[id(self)] = twin
        twin.__setstate__(copy.deepcopy(self.__getstate__(), memo))
        twin._connection.attach(self.transport, self.workers.shards, is_default=False)
        if self.transport.drain is not None:
            twin._worker.drain()
        return twin


def _is_own(name: str) -> bool:
    """Tell whether an attribute is never taken from the inner optimizer, where it may be stale."""
    if name == "_join_config":  # torch's Join sets it, and ZeroRedundancyOptimizer reads it
        return False
    return name.startswith("_") or name in SCALER_ATTRIBUTES
