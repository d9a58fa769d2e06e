"""Changes from local steps to identical workers, after a step has shown a risk to accuracy."""

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import proxy

import torch

from consensus_opt.methods import Method, recipes
from consensus_opt.optimizer.change import MethodChanges
from consensus_opt.optimizer.make_identical import average_differing
from consensus_opt.optimizer.views import Workers
from consensus_opt.rounds.monitoring.risks import WORDING, Risk, ends
from consensus_opt.rounds.rounds import Rounds
from consensus_opt.rounds.side_by_side import Member
from consensus_opt.transports.link import largest
from consensus_opt.worker.handshake import Call


class FallBack:
    """Changes an optimizer's method when its rounds show that local steps would cost accuracy.

    Attributes:
        falls_back: Whether the method may change. ``verify``, tests and benchmarks turn this off,
            to study streaming in the cases where it loses accuracy.
        on_risk: If set, it is called with the reason, instead of changing this optimizer alone.
            ``consensus-opt run`` uses it to let the whole job fall back.
    """

    falls_back = True
    on_risk: Callable[[str], None] | None = None
    _member: Member | None = None

    def __init__(self, optimizer: Any, workers: Workers, changes: MethodChanges) -> None:
        self._optimizer = proxy(optimizer)
        self._workers = workers
        self._changes = changes
        # Whether the job has turned out to be unable to change to low-rank gradients.
        self._is_unable = False

    def restart(self) -> None:
        """Forget what was seen under the last method."""
        self._member = None

    def after_step(self) -> None:
        """Take note of a step. If a change is due, schedule it for after the step's hooks."""
        rounds = self._workers.rounds
        if rounds is None or not (self.falls_back and rounds.context.has_peers):
            return
        self._member = self._member or Member(rounds.context)
        risk = self._member.note_step(rounds.round_monitor.risk)
        if ends(risk, rounds.context.method) and not self._has_to_bear(risk):
            self._optimizer._defer(partial(self._fall_back, risk, self._member))

    def refuse_risk(self) -> None:
        """Raise if the job should fall back, but this rank has run out of data and takes no step.

        A risk that only slows the training causes a warning instead.
        """
        rounds = self._workers.rounds
        if self._member is not None and rounds and (risk := rounds.round_monitor.risk):
            if not risk.only_slows:
                raise self._refusal(risk, "")
            self._warn_of_shorter_steps(risk, "")

    def heed_adalora(self) -> None:
        """Begin with identical workers if the model has AdaLoRA's singular values."""
        context = self._workers.context
        in_models = [*dict(model.named_parameters()) for model in context.inventory.models]
        names = *context.inventory.shared(), *in_models
        if not (self._workers.has_rounds and any(".lora_E." in name for name in names)):
            return
        try:
            new = self._changes.checked_worker(recipes.quantized_gradients())
        except (TypeError, ValueError, RuntimeError) as error:
            raise self._refusal(Risk.ADALORA, str(error).partition(";")[0]) from None
        self._changes.first_method = new.context.method
        self._changes.install(new, is_named=False)
        new.monitor.log.start_note = f"It takes no local steps, because {WORDING[Risk.ADALORA][0]}."

    def _has_to_bear(self, risk: Risk) -> bool:
        """Tell whether the job goes on despite the risk; if so, warn once.

        It goes on if the risk only slows the training, and the method cannot be changed.
        """
        if not risk.only_slows:
            return False
        context = self._workers.context
        if context.is_elastic or context.join is not None:
            self._warn_of_shorter_steps(risk, "")
            return True
        if not self._is_unable:
            try:
                self._changes.checked_worker(self._successor(risk))
            except (TypeError, ValueError, RuntimeError) as error:
                self._is_unable = True
                self._warn_of_shorter_steps(risk, str(error).partition(";")[0])
        return self._is_unable

    def _warn_of_shorter_steps(self, risk: Risk, obstacle: str) -> None:
        context = self._workers.context
        reason, remedy = WORDING[risk]
        context.warn_once(
            risk.name,
            f"{reason}, so {context.method.name} may end above DDP's loss. It goes on, because it "
            f"cannot change to identical workers: {self._obstacle(obstacle)}. Remove that "
            f"obstacle, or {remedy}",
        )

    def _successor(self, risk: Risk) -> Method:
        """Return the method to fall back on.

        A risk that only slows the training leads to low-rank gradients, except for stacked workers,
        which cannot send factors. The worse risks lead to quantized gradients: in those cases,
        low-rank gradients would either send 4 bits too, or have not been measured.
        """
        if risk.only_slows and not self._workers.context.transport.batch:
            return recipes.low_rank_gradients()
        return recipes.quantized_gradients()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _fall_back(self, risk: Risk, member: Member) -> None:
        """Go on with identical workers, or raise on all ranks; collective.

        The change is put off to a later step while some ranks are in ``hvd.join()``, and after an
        overflow on any rank, because that rank has yet to lower its loss scale.
        """
        rounds = self._workers.rounds
        if rounds is None:  # a hook of the step has changed the method already
            return
        method = self._successor(risk)
        # This leaves no message in flight, and ends the wait of the ranks in optimizer.join().
        agreed = self._workers.atomically(partial(self._workers.handshake, Call.ASK))
        if agreed.ended and self._workers.context.join is None:
            return
        try:
            self._changes.check_between_steps()
            self._changes.checked_worker(method)
        except (TypeError, ValueError, RuntimeError) as error:
            raise self._refusal(risk, str(error).partition(";")[0]) from None
        context = rounds.context
        with context.guard.hold():
            (has_skipped,) = largest(context, [not self._optimizer.step_applied])
        if has_skipped:
            return
        if risk in (Risk.DATA, Risk.RARE_ROWS, Risk.COMPILED_STEP):
            _shrink_second_moments(rounds)
        # The mean model leaves out the frozen weights of an engine with master weights, so they are
        # averaged here.
        if risk is Risk.FROZEN:
            frozen = context.diagnostics.frozen.tensors(context.inventory)
            with context.guard.hold():
                average_differing(context, list(frozen.values()))
        reason, _ = WORDING[risk]
        if self.on_risk is not None:
            self.on_risk(reason)
            return
        if member.is_first_to_announce():
            self._workers.monitor.log.reason_for_change = reason
        self._changes.set_method(method)

    def _obstacle(self, otherwise: str) -> str:
        context = self._workers.context
        if context.is_elastic:
            return "this job is elastic"
        if context.join is not None:
            return "optimizer.join() lets its ranks take different numbers of steps"
        return otherwise

    def _refusal(self, risk: Risk, obstacle: str) -> ValueError:
        context = self._workers.context
        obstacle = self._obstacle(obstacle)
        reason, remedy = WORDING[risk]
        others = ". Methods such as local_sgd and diloco run on as they are named, at the same risk"
        return ValueError(
            f"{reason}, so {context.method.name} would lose accuracy. It stops after step "
            f"{self._workers.state.clock}, because it cannot change to identical workers: "
            f"{obstacle}. Remove that obstacle, or {remedy}{others if risk < Risk.FROZEN else ''}"
        )


def _shrink_second_moments(rounds: Rounds) -> None:
    """Scale Adam's second moments down, from the workers' own gradients to their mean.

    The gradients of one worker are far larger than the mean gradient. Moments that have seen only
    them would shorten the updates for hundreds of steps.
    """
    for state in rounds.context.engine.state.values():
        if isinstance(state, dict) and {"step", "exp_avg_sq"} <= state.keys():
            share = rounds.round_monitor.data_skew.mean_share(int(state["step"]))
            for name in {"exp_avg_sq", "max_exp_avg_sq"} & state.keys():
                state[name].mul_(share)
