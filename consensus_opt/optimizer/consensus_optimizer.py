"""ConsensusOptimizer: the optimizer that the user holds.

It is a ``torch.optim.Optimizer`` in every habit (hooks, schedulers, checkpoints, AMP, pickle), and
keeps nothing of its own that the inner optimizer has. What it adds is one thing: after the inner
step it lets :class:`~consensus_opt.rounds.rounds.Rounds` count and, when due, communicate.
"""

from __future__ import annotations

import copy
import json
import math
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from consensus_opt.errors import TIMEOUT, EndOfDataError, seconds, whole
from consensus_opt.methods.method import Method
from consensus_opt.optimizer.arguments import (
    check_kinds,
    warn_of_lost_state,
    warn_of_sync_batch_norm,
)
from consensus_opt.optimizer.batch_norm import Buffers
from consensus_opt.optimizer.grad_scaler import ScaledStep, forget, refuse_inner_steps
from consensus_opt.optimizer.join import answer_others, joined
from consensus_opt.optimizer.mean_model import MeanModel
from consensus_opt.optimizer.passthrough import setting
from consensus_opt.optimizer.quasi_global_momentum import QuasiGlobalMomentum, check_momentum
from consensus_opt.rounds import control_variates
from consensus_opt.rounds.engine import Engine
from consensus_opt.rounds.handshake import Call
from consensus_opt.rounds.history import without_tensors
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.rounds.telemetry import Sink, as_sinks
from consensus_opt.rounds.workers import Workers
from consensus_opt.transports.buckets import can_be_averaged
from consensus_opt.transports.transport import Transport

KEY = "consensus"
"""Where the wrapper's own state lies in ``state_dict()``, and in its first parameter group."""


class ConsensusOptimizer(torch.optim.Optimizer):
    """Wraps an optimizer so that its worker takes local steps and now and then averages.

    ::

        optimizer = ConsensusOptimizer(optimizer, local_sgd(period=4), model=model)

    When a round is due, worker m moves its parameters toward the average x_C, and with DPPF away
    from the mean x_A: ``x_m <- x_m + alpha (x_C - x_m) + lambda (x_m - x_A) / ||x_m - x_A||``.

    Constructing it is a collective call: all ranks construct it with the same method and the same
    model. A world of one worker runs the inner optimizer, bit for bit.

    Args:
        optimizer: Any optimizer; its ``step`` stays local. Do not average gradients as well.
        method: What to do, for example ``local_sgd(period=4)``, ``gossip_sgd("ring")``, ``dppf()``.
        model: The module whose buffers (BatchNorm statistics) belong to the parameters. They are
            local in training; ``averaged()`` and ``synchronize()`` average floating-point ones.
            Where it is in DistributedDataParallel over all ranks, that no longer averages
            gradients, except among the ranks of one worker.
        replica_size: Number of ranks that are one worker, for example the GPUs of a machine:
            ``model``, in DistributedDataParallel, averages gradients among them. 1 if not given.
        transport: How to reach the other workers; found from what is initialised if not given.
        shards: How to reach the ranks that hold the other pieces of this replica, where it is
            sharded; ``transport`` then reaches the same piece of the other replicas.
        total_steps: Number of steps that training will take, for schedules over training. It may
            be set later, before the first step: ``optimizer.total_steps = epochs * len(loader)``.
        broadcast: Start all workers from rank 0's parameters and buffers; False keeps their own.
        telemetry: Called with a ``RoundRecord`` after each round; one callable or several.
        timeout: Seconds to wait for a peer, for a transport that is found.
        engine: What holds the parameters, where it is not ``optimizer`` alone; for adapters.

    Attributes:
        models: Modules that ``averaged()`` and ``synchronize()`` average too, beside what is
            trained: ``model``, and what you append, such as an exponential moving average of it
            (the mean of the workers' averages is the average of their mean).
        workers, mean_model: For modules of this package.

    Raises:
        TypeError: If an argument is of the wrong kind.
        ValueError: If the method does not fit the number of workers.
        RankMismatchError: On every rank, if ranks differ in method or parameters.
    """

    _step_supports_amp_scaling = True

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        method: Method,
        *,
        model: nn.Module | None = None,
        replica_size: int | None = None,
        transport: Transport | None = None,
        shards: Transport | None = None,
        total_steps: int | None = None,
        broadcast: bool = True,
        telemetry: Sink | Sequence[Sink] | None = None,
        timeout: float = TIMEOUT,
        engine: Engine | None = None,
    ) -> None:
        if isinstance(optimizer, ConsensusOptimizer):
            raise TypeError(
                "optimizer is a ConsensusOptimizer already, and one method runs at a time; wrap "
                "the optimizer inside it: ConsensusOptimizer(optimizer.inner, method), in the "
                "middle of training after optimizer.synchronize()"
            )
        check_kinds(optimizer, method, model, transport, shards, replica_size)
        if method.state == "quasi_global":
            check_momentum(optimizer.param_groups)
        self._hold(optimizer, method, [] if model is None else [model], engine)
        if total_steps is not None:
            self.total_steps = total_steps
        self._timeout, self._replica_size = seconds(timeout), replica_size
        self._broadcast = broadcast
        self._rounds.sinks = as_sinks(telemetry)
        self.workers.connect(transport or self._find_transport(), shards)
        warn_of_sync_batch_norm(self.models)
        carried = optimizer.param_groups[0].pop(KEY, None)
        if carried is not None:  # the optimizer was loaded before it was wrapped
            self._rounds.load_state_dict(json.loads(carried))
            warn_of_lost_state(method)
        self._start(broadcast)

    def _hold(
        self, optimizer: Any, method: Method, models: list[nn.Module], engine: Engine | None = None
    ) -> None:
        super().__init__(optimizer.param_groups, getattr(optimizer, "defaults", {}))
        for name in ("param_groups", "state", "defaults"):
            if hasattr(optimizer, name):  # __getattr__ finds those of the inner optimizer (C5)
                delattr(self, name)
        self.workers = Workers(engine or Engine(optimizer), method)
        self._rounds = Rounds(self.workers)
        self.mean_model = MeanModel(optimizer, self.workers, self._rounds, models)
        self._inner = optimizer
        self._scaled: ScaledStep | None = None
        self._last: ScaledStep | None = None
        self.register_step_pre_hook(_unscale)
        refuse_inner_steps(self, optimizer)

    def _start(self, broadcast: bool) -> None:
        """Compare the ranks, and give all of them rank 0's values."""
        engine = self.workers.engine
        held = {id(p) for p in (*engine.parameters(), *engine.weights())}
        others = (t for model in self.models for t in (*model.parameters(), *model.buffers()))
        untrained = [t for t in others if id(t) not in held and can_be_averaged(t)]
        start = [*engine.start_values(), *untrained]
        self._rounds.start(start if broadcast else [])

    # ------------------------------------------------------------------ what communication did

    @property
    def inner(self) -> torch.optim.Optimizer:
        """The wrapped optimizer."""
        inner: torch.optim.Optimizer = self._inner
        return inner

    @property
    def models(self) -> list[nn.Module]:
        """Modules that belong to the optimizer: see the class."""
        return self.mean_model.models

    @property
    def method(self) -> Method:
        """The method that runs."""
        return self.workers.method

    @property
    def transport(self) -> Transport:
        """The way to the other workers."""
        if not hasattr(self.workers, "transport"):
            raise RuntimeError(
                "this is a copy of an optimizer, and finds the other workers in its first step; "
                "call optimizer.connect() on all ranks to find them now"
            )
        return self.workers.transport

    def connect(
        self, transport: Transport | None = None, shards: Transport | None = None
    ) -> Transport:
        """Reach the other workers, and the other pieces of this replica, by these from now on.

        Without arguments, workers are looked for where they are not known: by a copy from pickle,
        and after a restart of elastic training.
        """
        self._connect(transport, shards)
        if self.workers.guard.travelling is not None:  # messages of others would meet its own
            with self.workers.guard.hold():
                pass
        return self.workers.transport

    def _connect(self, transport: Transport | None = None, shards: Transport | None = None) -> None:
        workers = self.workers
        if transport is not None:
            workers.connect(transport, shards)
        elif (new := workers.engine.new_transport()) is not None:
            workers.connect(new)
            workers.exchanges, workers.memory, self._rounds.period = 0, {}, []
            self._start(broadcast=False)
        elif not hasattr(workers, "transport"):
            if workers.pieces > 1:
                raise RuntimeError(
                    f"this is a copy of the optimizer of a replica in {workers.pieces} pieces, and "
                    "does not know their ranks; write optimizer.connect(transport, shards)"
                )
            workers.connect(self._find_transport())

    def _find_transport(self) -> Transport:
        # Adapters build on the core; here, once, the core asks for one.
        from consensus_opt.integrations import find_transport

        return find_transport(self._timeout, next(iter(self.models), None), self._replica_size)

    @property
    def total_steps(self) -> int | None:
        """Number of steps that training will take; None if it is not known.

        Set it on all ranks, to the same number.
        """
        return self.workers.total_steps

    @total_steps.setter
    def total_steps(self, steps: int) -> None:
        example = "total_steps=epochs * len(loader)"
        self.workers.total_steps = whole(steps, "total_steps", example)

    @property
    def clock(self) -> int:
        """Calls of ``step()`` so far."""
        return self.workers.clock

    @property
    def rounds(self) -> int:
        """Rounds so far."""
        return self._rounds.rounds

    @property
    def bytes_sent(self) -> int:
        """Payload bytes that this process has sent in rounds so far."""
        return self._rounds.bytes_sent

    @property
    def step_applied(self) -> bool:
        """Whether the last ``step()`` changed parameters: False after an overflow under AMP."""
        return self._last is None or self._last.is_applied

    # ------------------------------------------------------------------ the step

    def step(self, *arguments: Any, **keywords: Any) -> Any:
        """Take a local step, and communicate if a round is due.

        The inner optimizer gets the arguments, usually a closure, and its result is returned. Under
        ``torch.amp.GradScaler`` an overflow skips the inner step on this rank only; the round
        happens all the same, because the other ranks are in it (contract C4).

        Raises:
            RuntimeError: If called inside ``averaged()``, or between ``eval()`` and ``train()``.
            RankMismatchError: If ranks differ in parameters, method or clock.
            PeerError: If a peer died or did not answer in time.
            EndOfDataError: If a worker has run out of data, in ``join("stop")``.
        """
        arguments = () if arguments == (None,) else arguments
        keywords = {} if keywords == {"closure": None} else keywords
        if not self.workers.engine.begin_step():
            return self._inner.step(*arguments, **keywords)
        self.mean_model.check_absent("step()")
        try:
            return self._step(arguments, keywords)
        except BaseException:
            forget(self)
            raise
        finally:
            self._scaled = None

    def _step(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        self._check_data()
        scaled = self._scaled or ScaledStep(self, self._inner)
        self._last = scaled
        momentum = None
        if self.method.state == "quasi_global" and self.workers.transport.size > 1:
            lr, due = self.workers.engine.lr(), self._rounds.is_next_due()
            before = self._rounds.period[2] if due else lr
            faster = max(1.0, before / lr) if lr > 0 else 1.0
            momentum = QuasiGlobalMomentum(self.param_groups, self.state, faster)
        # A closure makes gradients in the inner step, and a fused optimizer unscales them there.
        are_known = not (arguments or keywords) and scaled.scale is None
        measured = are_known and self._rounds.history.measure_gradients()
        self._rounds.before_step()
        variates = self.method.state == "control_variates" and scaled.is_applied
        if variates:
            if not are_known:
                raise ValueError(
                    "state is 'control_variates', which changes gradients before the inner step, "
                    "and a closure or a fused optimizer makes others in it; call step() without a "
                    "closure, on an optimizer with fused=False"
                )
            first = control_variates.correct(self.workers.trained(), self.state)
        loss = scaled.run(self._inner.step, arguments, keywords)
        if variates:
            control_variates.begin(first, self.state)
        if loss is not None:
            self.report_loss(loss)
        if not measured:
            self._rounds.history.measure_gradients()
        self._rounds.after_step()
        if momentum is not None and scaled.is_applied:
            momentum.follow(self.state)
        return loss

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _check_data(self) -> None:
        """Refuse to be captured, and tell the others, before a step, that this worker has data."""
        has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        if has_gpu and torch.cuda.is_current_stream_capturing():
            raise RuntimeError(
                "step() was called while a CUDA graph is captured: replays would repeat the local "
                "step, and no round would come; capture forward and backward alone, and call "
                "optimizer.step() after graph.replay()"
            )
        self._connect()
        workers = self.workers
        if workers.join == "stop" and self._rounds.is_next_due():
            with workers.guard.hold():
                ended = list(workers.handshake(Call.ASK).ended)
            if ended:
                raise EndOfDataError(
                    f"ranks {ended} have run out of data before step {self.clock + 1}, and "
                    "join('stop') ends the loop on all ranks"
                )

    def report_loss(self, loss: float | Tensor) -> None:
        """Tell the training loss of this step to methods that ask for it, such as ``lsgd()``.

        Call it before ``step()``. A loss that ``step()`` gets from a closure is known. For stacked
        workers: one for each.
        """
        self._rounds.history.report_loss(loss)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group to the inner optimizer. Call it on all ranks.

        In the next round all ranks get rank 0's values of it, which it starts from.
        """
        if "_inner" in vars(self):
            known = {id(p) for p in self.workers.engine.start_values()}
            self._inner.add_param_group(param_group)
            new = [p for p in self.workers.engine.start_values() if id(p) not in known]
            self._rounds.added += new if self._broadcast else []

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients; legal at any time."""
        if set_to_none:  # torch's default; others do not take the argument
            self._inner.zero_grad()
        else:
            self._inner.zero_grad(set_to_none=False)

    def __getattr__(self, name: str) -> Any:
        """Look up settings of the inner optimizer."""
        return setting(self, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set what only the inner optimizer has on that one."""
        own = name.startswith("_") or name in vars(self) or hasattr(type(self), name)
        if not own and hasattr(vars(self).get("_inner"), name):
            setattr(self._inner, name, value)
        else:
            super().__setattr__(name, value)

    # ------------------------------------------------------------------ the mean model

    @contextmanager
    def averaged(self, buffers: Buffers = "average") -> Iterator[None]:
        """Put the mean model in place, and restore every bit of this worker's own afterwards.

        A collective call: enter it on all ranks. Memory: one more model while it lasts.

        Args:
            buffers: What the mean model has for the buffers of ``models``: the "average" of the
                floating-point ones, this worker's own ("local"), or the average with BatchNorm
                statistics that ``Recompute(batches)`` takes anew from data.

        Raises:
            ValueError: If ``buffers`` is none of these, or there is no BatchNorm to recompute.
        """
        self.connect()
        with ExitStack() as stack:
            self.mean_model.put_in_place(buffers, stack)
            yield

    def eval(self, buffers: Buffers = "average") -> None:
        """Put the mean model in place until ``train()``: as averaged(), without a block.

        A collective call; a second one changes nothing. An optimizer with such a pair of its own
        (schedule-free) changes its mode too. Before ``train()``, rank 0 alone may save
        ``model.state_dict()``, ``optimizer.state_dict()`` works, and a copy of the optimizer has
        the mean model; ``step()`` and what needs this worker's own model raise.
        """
        self.connect()
        self.mean_model.eval(buffers)

    def train(self) -> None:
        """Bring this worker's own model back after ``eval()``; harmless at any other time."""
        self.mean_model.train()

    def synchronize(self, buffers: Buffers = "average") -> None:
        """Make all workers equal to the mean; collective, with ``buffers`` as in averaged().

        Raises:
            RuntimeError: If called where the mean model is in place.
        """
        self.connect()
        self.mean_model.synchronize(buffers)

    def mean_of(self, value: float | Tensor) -> float:
        """Return the mean of a number over the workers, with the same bits on all; collective.

        ``scheduler.step(optimizer.mean_of(loss))`` keeps ReduceLROnPlateau, and so the learning
        rate, the same on all ranks; a decision to stop early is one too.
        """
        self.connect()
        return self.mean_model.of_number(value)

    def ensemble(self, outputs: Tensor) -> Tensor:
        """Return the mean over the workers of what their own models say; a collective call.

        DPPF's workers are good models that differ, and together they are often better than their
        mean. All workers evaluate the same inputs, outside of ``averaged()``::

            probabilities = optimizer.ensemble(model(x).softmax(-1))

        Args:
            outputs: Of this worker's model, of the same shape on all ranks; for stacked workers one
                row for each. Probabilities rather than logits.
        """
        self.connect()
        return self.mean_model.of_outputs(outputs)

    def consensus_distance(self) -> float:
        """Return ``Xi = sqrt(mean_m ||x_m - x_A||^2)`` over all parameters, exactly; collective."""
        self.connect()
        return math.hypot(*self.mean_model.distances().values())

    def consensus_distances(self) -> dict[str, float]:
        """Return Xi of each parameter by its name, exactly; a collective call.

        Names are those of ``model``; without one, ``"GROUP.INDEX"`` in the parameter groups. Their
        squares add up to the square of :meth:`consensus_distance`.
        """
        names = {
            id(p): f"{g}.{i}"
            for g, group in enumerate(self.param_groups)
            for i, p in enumerate(group["params"])
        }
        for model in self.models[:1]:
            names |= {id(p): name for name, p in model.named_parameters()}
        self.connect()
        found = self.mean_model.distances()
        return {name: found[key] for key, name in names.items() if key in found}

    # ------------------------------------------------------------------ uneven data

    @contextmanager
    def join(self, uneven: str = "continue") -> Iterator[None]:
        """Hold around a loop (an epoch) in which workers may have different numbers of batches.

        All ranks enter it, also one that has no batch at all. A rank that leaves the loop waits
        inside until the others have left theirs. They may call ``averaged()``, ``synchronize()``
        and ``consensus_distance()`` meanwhile. Each round opens with a header among all ranks, and
        none travels while workers compute; otherwise, with equally many batches, the result has the
        same bits as without.

        - "continue": the others go on. A worker without data answers their rounds with the model
          that it has, as DistributedDataParallel answers with gradients of zero.
        - "stop": the others stop with it, before the first step that would end in a round: ``step``
          raises, which ends the loop, and the block swallows that. With ``period=1`` all have taken
          as many steps as the shortest; models stay as they are. Where ``scaler.unscale_`` was
          called in the last batch, call ``scaler.update()`` after the block.

        Args:
            uneven: "continue" or "stop"; the same on all ranks.

        Raises:
            ValueError: If ``uneven`` is something else.
            RuntimeError: If the block is open already, of this optimizer or of another one.
        """
        with joined(self, uneven):
            yield
            self.connect()
            answer_others(self.workers, self._rounds, self.mean_model)

    # ------------------------------------------------------------------ checkpoints and copies

    def state_dict(self) -> dict[str, Any]:
        """Return the inner optimizer's state dict, and under ``"consensus"`` the wrapper's own.

        It is this rank's own state and sends no message. Workers differ between rounds: for an
        exact resume each rank saves its own. The first parameter group carries the wrapper's state
        too, so that it is there where an optimizer is loaded first and wrapped afterwards.
        """
        for pre_hook in self._optimizer_state_dict_pre_hooks.values():
            pre_hook(self)
        own = self._rounds.state_dict()
        state = {**self._inner.state_dict(), KEY: own}
        if state.get("param_groups"):
            first, *others = state["param_groups"]
            state["param_groups"] = [{**first, KEY: json.dumps(without_tensors(own))}, *others]
        for post_hook in self._optimizer_state_dict_post_hooks.values():
            state = post_hook(self, state) or state
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state dict of this class, or (with a warning) of the inner optimizer alone.

        A dict of the key ``"consensus"`` alone leaves the inner optimizer as it is: for loaders
        that know only ``"state"`` and ``"param_groups"``.

        Raises:
            RuntimeError: If called inside ``averaged()``, after which parameters are put back.
        """
        self.mean_model.check_absent("load_state_dict()")
        state_dict = {**state_dict}  # hooks may change it, and it is the caller's
        for pre_hook in self._optimizer_load_state_dict_pre_hooks.values():
            state_dict = pre_hook(self, state_dict) or state_dict
        own = state_dict.pop(KEY, None)
        if state_dict or own is None:
            self._inner.load_state_dict(state_dict)
            carried = self.param_groups[0].pop(KEY, None) if self.param_groups else None
            own = json.loads(carried) if own is None and carried is not None else own
        if own is not None:
            self._rounds.load_state_dict(own)
        else:
            self._rounds.begin_anew()
            warnings.warn(
                f"the checkpoint has no {KEY!r} entry: it is of an optimizer without "
                f"ConsensusOptimizer; the communication clock stays at {self.clock}",
                stacklevel=2,
            )
        for post_hook in self._optimizer_load_state_dict_post_hooks.values():
            post_hook(self)

    def reset_memory(self) -> None:
        """Go on from weights that were loaded without this optimizer's state; on all ranks.

        The method drops what it remembers of the weights before: the outer optimizer and its
        start, the centre, references of compression, control variates, and a round in flight.
        The clock and the inner optimizer stay. It sends no message.
        """
        self._rounds.begin_anew()

    def __getstate__(self) -> dict[str, Any]:
        return {
            "held": (self._inner, self.method, self.models),
            "settings": (self._timeout, self._replica_size, self._broadcast),
            "rounds": self._rounds.state_dict(),
            "workers": (self.workers.total_steps, self.workers.pieces),
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._hold(*state["held"])
        self._timeout, self._replica_size, self._broadcast = state["settings"]
        self._rounds.load_state_dict(state["rounds"])
        self.workers.total_steps, self.workers.pieces = state["workers"]

    def __deepcopy__(self, memo: dict[int, Any]) -> ConsensusOptimizer:
        twin = type(self).__new__(type(self))
        memo[id(self)] = twin
        twin.__setstate__(copy.deepcopy(self.__getstate__(), memo))
        twin.connect(self.transport, self.workers.shards)
        return twin


def _unscale(optimizer: ConsensusOptimizer, *_: Any) -> None:
    """Unscale gradients before the user's hooks see them, as GradScaler would itself."""
    if optimizer._scaled is None and getattr(optimizer, "grad_scale", None) is not None:
        optimizer._scaled = ScaledStep(optimizer, optimizer.inner)
        optimizer._scaled.unscale(optimizer.workers.engine.parameters())
