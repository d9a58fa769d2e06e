"""Changes the method of a running job: by ``set_method()``, or by loading a job that called it.

``auto()`` makes its changes in the same way, at the end of a step, and so do local steps
that fall back on identical workers.

A change makes a keeper for the new method, which takes over the clock, the transports, the log and
the gradient route of the old one. That sends no message, so a load can do it. What is collective
follows at once in ``set_method()``, and after a load in the next step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import ref

import torch

from consensus_opt.autotune.tuner import Tuner, prepare_start
from consensus_opt.gradient_sync.identical import average_differing, make_identical
from consensus_opt.gradient_sync.steps import GradientSteps
from consensus_opt.methods import Method, recipes
from consensus_opt.methods.description.reading import rebuild
from consensus_opt.methods.description.writing import are_same, describe
from consensus_opt.optimizer.arguments import check_method, warn_of_sync_batch_norm
from consensus_opt.optimizer.collectives import Collectives
from consensus_opt.optimizer.grad_scaler import scalers_of
from consensus_opt.optimizer.loads import Loads
from consensus_opt.optimizer.schedulers import progress_of_schedulers
from consensus_opt.optimizer.side_by_side import Member
from consensus_opt.rounds.agreement.handshake import Call
from consensus_opt.rounds.keeper import Keeper
from consensus_opt.rounds.monitoring.risks import WORDING, Risk, may_fall_back
from consensus_opt.rounds.parameters import Inventory
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.rounds.state_dict.format import METHOD
from consensus_opt.transports.raise_on_all_ranks import gather_numbers


def keeper_for(
    inventory: Inventory, method: Method, rounds: Callable[[Inventory, Method], Rounds] = Rounds
) -> Keeper:
    """Return a keeper of the method's family; ``rounds`` makes that of local steps."""
    if method.keeps_workers_identical:
        return GradientSteps(inventory, method)
    return rounds(inventory, method)


def _as_set_later(choice: Method) -> Method:
    """Mark a choice of an ``auto()`` that came from ``set_method()``, so that a resume keeps it."""
    assert choice.auto is not None
    assert choice.auto.decision is not None
    decision = replace(choice.auto.decision, is_initial=False)
    return replace(choice, auto=replace(choice.auto, decision=decision))


def _shrink_second_moments(keeper: Keeper) -> None:
    """Give Adam the scale of the mean gradient, if it has seen only the workers' biased ones.

    Those are far longer, and would shorten the updates for hundreds of steps.
    """
    for state in keeper.context.engine.state.values():
        if isinstance(state, dict) and {"step", "exp_avg_sq"} <= state.keys():
            share = keeper.monitor.data_skew.mean_share(int(state["step"]))
            for name in {"exp_avg_sq", "max_exp_avg_sq"} & state.keys():
                state[name].mul_(share)


class MethodChanges(Collectives):
    """``set_method()``, and all else that depends on the method outside of its keeper."""

    _first_method: Method | None = None
    """The method with which the job began, once it has another."""
    _retired: Sequence[Keeper] = ()
    """The earlier keepers whose connections are still open."""
    _scalers: Sequence[ref[Any]] | None = None
    _loads: Loads | None = None
    _tuner: Tuner | None = None
    _member: Member | None = None
    _has_model = False  # whether the constructor got one
    _falls_back = True
    """``verify``, tests and benchmarks turn it off, to study streaming where it loses."""
    _on_risk: Callable[[str], None] | None = None
    """Under ``consensus-opt run``, it takes the reason and lets the whole job fall back."""

    @property
    def _forwards_methods(self) -> bool:  # type: ignore[override]
        keeper = vars(self).get("_keeper")  # __getattr__ asks this, also of a half-made optimizer
        return keeper is not None and not keeper.has_local_steps

    def set_method(self, method: Method) -> None:
        """Go on with another method; call it on all ranks, between two steps.

        A round in flight is finished first. If the new method needs identical workers, as
        ``quantized_gradients()`` and ``diloco()`` do, they get the mean of their weights and
        moments, and worker 0's loss scale. The state of the old method is freed. The clock, the
        scheduler, the log and the records go on, and a checkpoint resumes with the new method.
        With the method that is in use, the call only compares the ranks.

        Raises:
            ValueError: On every rank and before anything has changed, if the job cannot take this
                method. As in the constructor, some reasons raise TypeError or RuntimeError.
            RankMismatchError: In the same way, if the ranks pass different methods.
        """
        optimizer = self._itself()
        assert optimizer is not None
        optimizer._set_method(method)
        optimizer._tuner = None
        optimizer._member = None
        prepare_start(optimizer._keeper)

    def _set_method(self, method: Method) -> None:
        self._check_between_steps()
        self.connect()
        text = describe(method)
        try:
            new = self._checked_keeper(method)
            method.control.validate(self.workers.total_steps)
        except (TypeError, ValueError, RuntimeError) as error:
            self.workers.handshake(Call.SET_METHOD, {"new method": text, "obstacle": error})
            raise
        joins_workers = self._keeper.has_local_steps and not new.has_local_steps
        layout = self._keeper.route.layout() if joins_workers else {}
        agreed = self.workers.handshake(Call.SET_METHOD, {"new method": text, **layout})
        if are_same(method, self.workers.method):
            return
        self._keeper.finish_round()
        self._keeper.reset_inner_optimizer()
        if method.needs_identical_workers and not self._keeper.are_identical:
            self._make_identical()
        self._install(new, is_named=True)
        if agreed.clock == 0:
            self._first_method = method  # a state that names none loads as under the constructor
        new.begin_period(agreed.clock, agreed.lr)
        self._settle()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _tune(self) -> None:
        """Under ``auto()``, follow a step, and choose the method after it if that is due."""
        if self._keeper.context.transport.size > 1:
            self._tuner = self._tuner or Tuner(self._keeper)
            if self._tuner.note_step(self._keeper):
                self._defer(self._choose_method)
            else:
                self._tuner.prepare_step(self._keeper)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _choose_method(self) -> None:
        assert self._tuner is not None
        choice = self._tuner.choose(self._keeper, self._can_stream, not self.step_applied)
        if choice is not None:
            self._follow_choice(choice)
        self._tuner.prepare_step(self._keeper)

    def _follow_choice(self, choice: Method) -> None:
        present = self._keeper.context.method
        self._first_method = self._first_method or present
        if self._first_method.auto is None:
            choice = _as_set_later(choice)
        if replace(choice, auto=None) == replace(present, auto=None):
            self._keeper.configure(method=choice, saves_method=True)
            return
        if choice.keeps_workers_identical and self._keeper.monitor.data_skew.is_certain:
            _shrink_second_moments(self._keeper)
        self._set_method(choice)

    def _can_stream(self) -> bool:
        try:
            self._checked_keeper(recipes.controlled_streaming())
        except (TypeError, ValueError, RuntimeError):
            return False
        return True

    def _heed_adalora(self) -> None:
        """Begin with identical workers if the model has AdaLoRA's singular values."""
        context = self._keeper.context
        names = [*context.inventory.shared()]
        names += [
            name for model in context.inventory.models for name, _ in model.named_parameters()
        ]
        may_differ = context.has_rounds or context.method.auto is not None
        if not (may_differ and any(".lora_E." in name for name in names)):
            return
        try:
            new = self._checked_keeper(recipes.quantized_gradients())
        except (TypeError, ValueError, RuntimeError) as error:
            raise self._refusal(Risk.ADALORA, str(error).partition(";")[0]) from None
        self._first_method = new.context.method
        self._install(new, is_named=False)
        new.monitor.log.start_note = f"It takes no local steps, because {WORDING[Risk.ADALORA][0]}."

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _heed_risks(self) -> None:
        """Follow a local step, and fall back after it if that is due."""
        context = self._keeper.context
        if self._falls_back and context.has_rounds:
            self._member = self._member or Member(context)
            risk = self._member.note_step(self._keeper.monitor.risk)
            if risk is Risk.FROZEN or (risk and may_fall_back(context.method)):
                self._defer(partial(self._fall_back, risk, self._member))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _fall_back(self, risk: Risk, member: Member) -> None:
        """Go on with identical workers, or raise on all ranks; collective.

        It waits for a later step while ranks are in ``hvd.join()``, or after an overflow on any
        rank, whose loss scale is yet to fall.
        """
        method = recipes.quantized_gradients()
        # This leaves no message in flight, and ends the wait of the ranks in optimizer.join().
        agreed = self.workers.atomically(partial(self.workers.handshake, Call.ASK))
        if agreed.ended and self._keeper.context.join is None:
            return
        try:
            self._check_between_steps()
            self._checked_keeper(method)
        except (TypeError, ValueError, RuntimeError) as error:
            raise self._refusal(risk, str(error).partition(";")[0]) from None
        if self._has_any_rank_skipped():
            return
        if risk is Risk.DATA:
            _shrink_second_moments(self._keeper)
        if risk is Risk.FROZEN:  # the mean model lacks those that an engine with masters holds
            context = self._keeper.context
            frozen = context.diagnostics.frozen.tensors(context.inventory)
            with context.guard.hold():
                average_differing(context, list(frozen.values()))
        reason, _ = WORDING[risk]
        if self._on_risk is not None:
            self._on_risk(reason)
            return
        if member.is_first_to_announce():
            self._keeper.monitor.log.reason_for_change = reason
        self._set_method(method)

    def _has_any_rank_skipped(self) -> bool:
        context = self._keeper.context
        has_skipped = not self.step_applied
        with context.guard.hold():
            for level in *context.transport.levels(), context.shards:
                has_skipped = bool(gather_numbers(level, [has_skipped]).any())
        return has_skipped

    def _answer_others(self) -> None:
        super()._answer_others()
        if self._member is not None and (risk := self._keeper.monitor.risk):
            raise self._refusal(risk, "")

    def _refusal(self, risk: Risk, obstacle: str) -> ValueError:
        context = self._keeper.context
        if context.is_elastic:
            obstacle = "this job is elastic"
        elif context.join is not None:
            obstacle = "optimizer.join() lets its ranks take different numbers of steps"
        reason, remedy = WORDING[risk]
        others = ". Methods such as local_sgd and diloco run on as they are named, at the same risk"
        return ValueError(
            f"{reason}, so {context.method.name} would lose accuracy. It stops after step "
            f"{self.workers.clock}, because it cannot change to identical workers: {obstacle}. "
            f"Remove that obstacle, or {remedy}{others if risk < Risk.FROZEN else ''}"
        )

    def _check_between_steps(self) -> None:
        self._keeper.workers.check(Call.SET_METHOD)
        self._keeper.context.check_outside_join("set_method()")
        self.mean_model.check_absent("set_method()")
        if self._is_stepping:
            raise RuntimeError(
                "set_method() was called inside step(), as from a closure or a step hook; call it "
                "between two steps, under Lightning in on_train_batch_start()"
            )

    def _checked_keeper(self, method: Method) -> Keeper:
        """Return a keeper for this method, or raise if the job cannot take it; nothing changes."""
        context = self._keeper.context
        check_method(method, self._inner)
        new = keeper_for(context.inventory, method)
        new.check(context.transport, context.shards)
        new.check_route(self._keeper.route)
        context.engine.check_method(method)
        return new

    def _install(self, new: Keeper, is_named: bool) -> None:
        """Let a new keeper take over, without communicating."""
        old = self._keeper
        self._first_method = self._first_method or old.context.method
        new.take_over(old, is_named)
        self._retired = [*self._retired, old]
        self._keeper = new
        self.workers.follow(new)
        self.mean_model.follow(new)
        new.route_gradients()
        self._follow_method()

    def _settle(self) -> None:
        """Open the connections of the new method, and close those of the earlier; collective."""
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.synchronize()  # side streams may still use what is freed here
        self._keeper.open()
        for old in self._retired:
            old.close()
        self._retired = ()
        self._keeper.open_call_counter()
        transport = self._keeper.context.transport
        for each in transport, *transport.levels():
            each.free_scratch()

    def _follow_method(self) -> None:
        """Set up what the optimizer itself does differently under its present method."""
        keeper = self._keeper
        context = keeper.context
        self._note_method()
        if keeper.has_local_steps:  # otherwise the ranks wait for each other anyway
            warn_of_sync_batch_norm(context.inventory.models)
        if self._loads is not None:
            self._loads.remove()
            self._loads = None
        # An engine with master weights follows loads itself.
        remembers_weights = context.method.adds_differences or context.method.keeps
        if remembers_weights and self._has_model and not context.engine.weights():
            self._loads = Loads(self, context.inventory.models[0])

    def follow_saved_method(self, saved: dict[str, Any]) -> None:
        """Take the method that a loaded ``"consensus"`` entry asks for, without communicating.

        A state that names none is from before the first change, or of a job that made none. What
        ``auto()`` has chosen holds only for a job that is started with ``auto()`` again.
        """
        text = saved["history"].get(METHOD)
        active = self._keeper.context.method
        first = self._first_method or active
        method = first if text is None else rebuild(text, active)
        decision = None if method.auto is None else method.auto.decision
        if decision is not None and first.auto is not None:  # its arguments may have changed
            method = replace(method, auto=replace(first.auto, decision=decision))
        elif decision is not None and decision.is_initial:
            method, text = first, None
        if not are_same(method, active):
            self._keeper.workers.check(Call.SET_METHOD)
            self._install(self._checked_keeper(method), is_named=text is not None)
            self._tuner = None
        elif self._keeper.context.saves_method != (text is not None):
            self._keeper.configure(saves_method=text is not None)

    # ------------------------------------------------------------------ identical workers

    def _find_scalers(self) -> None:
        """In a step under ``GradScaler``, remember it: only now does it know this optimizer."""
        if self._scalers is None or any(each() is None for each in self._scalers):
            self._scalers = [ref(each) for each in scalers_of(self)]

    def _make_identical(self) -> None:
        """Give all workers the mean model and moments, and all else from worker 0; collective."""
        keeper = self._keeper
        self.mean_model.synchronize("average")
        context = keeper.context
        scalers = [scaler for each in self._scalers or () if (scaler := each()) is not None]
        counters = [*context.engine.counters(), *progress_of_schedulers(context.engine)]
        make_identical(context, context.trained(keeper.state.moved), scalers, counters)
