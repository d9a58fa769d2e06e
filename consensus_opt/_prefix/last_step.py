"""Follows local steps under ``consensus-opt run``, so that the last step leaves the mean model.

Every decision here rests on counts of steps, which are the same on all ranks. None depends on which
optimizers are still alive, because each rank collects its garbage at other times.
"""

from __future__ import annotations

import math
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt._prefix.guarantees.common_model import MEAN, Saves
from consensus_opt._prefix.guarantees.obstacles import workers_differ
from consensus_opt._prefix.guarantees.supervisor import Supervisor
from consensus_opt._prefix.notices import explain_long_wait, say_on_rank_0
from consensus_opt.errors import TIMEOUT
from consensus_opt.optimizer import ConsensusOptimizer

_SAVES_MEAN = (
    "Step {step} averages the workers. What the script evaluates or saves before that is {model}, "
    "and a moving average that it computes from its parameters is worker 0's."
)
_SAVES_IN_LOOP = (
    "Step {step} averages the workers, and so does an early stop. Evaluations get their mean, and "
    "what is saved at other steps is {model}."
)
_SAVES_NO_MEAN = (
    "What the script evaluates and saves is {model}, which streaming keeps close to the mean. "
    "With --total-steps N, the last step would average the workers."
)
_GOES_ON = (
    "Training goes on after step {}, which should have been its last, so the workers differ "
    "again. --total-steps has to count all steps, also those before a resume."
)


class _Length(NamedTuple):
    """The steps that a framework has taken when its loop begins, and will have taken at its end."""

    done: int
    total: int


@dataclass(eq=False)
class _Progress:
    """How far one optimizer has come.

    Attributes:
        saves: Which model the script has got.
        clock: Its clock after its latest step.
        training_step: The largest clock at that time of the optimizers that train beside it.
        of_others: The largest clock that another optimizer has reached since then.
        last_step: The step with which training should end, if that is known.
        loop: The number of the framework's loop from which it has its ``last_step``.
        needs_average: Whether the workers differ, and no later optimizer has taken over.
        names_saved_model: Whether its first step says whose model the script saves.
    """

    saves: Saves
    clock: int = 0
    training_step: int = 0
    of_others: int = 0
    last_step: int | None = None
    loop: int | None = None
    needs_average: bool = False
    names_saved_model: bool = True

    @property
    def has_ended(self) -> bool:
        return self.last_step is not None and self.clock >= self.last_step

    def final_warning(self) -> str:
        """Return what to say at exit if the script has not got the mean model that it expected."""
        if self.last_step is None:
            return ""
        if not self.needs_average:
            return self._earlier_save()
        if self.training_step > self.last_step:
            return (
                f"Training ended at step {self.training_step}. Only what was saved right after "
                f"step {self.last_step} is the mean model, and anything later is "
                f"{self.saves.usual}. If it saves at its end, write --total-steps "
                f"{self.training_step}."
            )
        return (
            f"Training ended early at step {self.training_step}, and not at step {self.last_step}, "
            f"so what the script has evaluated and saved is {self.saves.usual}, and not the mean. "
            f"If that was the whole training, write --total-steps {self.training_step}."
        )

    def _earlier_save(self) -> str:
        saves = self.saves
        if saves.has_loaded and saves.other_model:
            return (
                f"The script loaded other weights after step {self.clock}. If it had saved them "
                f"itself before that step, they are {saves.other_model} of that time, not the mean."
            )
        if saves.last_step is None or saves.last_model == MEAN:
            return ""
        text = (
            f"The script last saved or copied its model after step {saves.last_step}, so it got "
            f"{saves.last_model}, and not the mean of step {self.clock}."
        )
        if saves.last_step == self.clock - 1:  # it saves, and then takes one more step
            text += f" For the mean, write --total-steps {saves.last_step}."
        return text


@dataclass
class Followed:
    """An optimizer's progress and its supervisor, which ``auto()`` needs only with local steps.

    Only the optimizer's hooks hold it, because the supervisor keeps the optimizer alive.
    """

    progress: _Progress
    supervisor: Supervisor | None = None
    hook: int = 0
    """The key of the hook that follows a step."""


class Training:
    """The optimizers that take local steps in this process, and the length of their training."""

    def __init__(self, total_steps: int | None) -> None:
        self._total_steps = total_steps
        self._length: _Length | None = None
        self._loop = 0
        self._running: list[_Progress] = []
        self._in_loop: dict[Supervisor, _Progress] | None = None  # None outside of a framework
        self._trained_by: Any = WeakIdKeyDictionary()  # the latest _Progress of each parameter

    def begin_loop(self, done: int, total: float) -> None:
        """Take note that a framework begins its loop, with so many steps done and in all."""
        self._length = _Length(done, int(total)) if 0 < total < math.inf else None
        self._loop += 1
        self._running = []
        self._in_loop = {}

    def evaluate(self) -> None:
        """Let the evaluation inside a framework's loop get the true mean; collective."""
        for supervisor in self._in_loop or ():
            supervisor.use_true_mean()

    def end_loop(self) -> None:
        """Average the workers after an early stop, unless they hold one model; collective."""
        for supervisor, progress in (self._in_loop or {}).items():
            common_model = supervisor.common_model
            if progress.needs_average and common_model.is_enabled:
                common_model.hide()
                if workers_differ(supervisor.optimizer.workers):
                    _average(supervisor.optimizer, supervisor)
                common_model.note_equal()
                progress.needs_average = False
        self._in_loop = None
        self._length = None  # the script may go on with a loop of its own

    def follow(self, optimizer: ConsensusOptimizer, names_saved_model: bool = True) -> Followed:
        """Give an optimizer the length of training, and average the workers in its last step."""
        followed = Followed(_Progress(Saves(), names_saved_model=names_saved_model))
        monitor = optimizer.workers.monitor
        monitor.saves.stop()
        optimizer.workers.diagnostics.watch(None)  # the first step may be the same on all
        monitor.log.missing_mean = followed.progress.final_warning
        hook = optimizer.register_step_pre_hook(partial(self._before_step, followed))
        # An adapter's own hook may need total_steps already.
        optimizer._optimizer_step_pre_hooks.move_to_end(hook.id, last=False)  # type: ignore[attr-defined]
        followed.hook = optimizer.register_step_post_hook(partial(self._after_step, followed)).id
        timeout = getattr(optimizer.transport.levels()[-1], "timeout", TIMEOUT)
        explain_long_wait(optimizer.workers.guard, timeout)
        return followed

    def supervise(self, followed: Followed, supervisor: Supervisor) -> None:
        """Take note of an optimizer's supervisor, at the start or in the middle of a loop."""
        progress = followed.progress
        followed.supervisor = supervisor
        progress.saves = supervisor.common_model.saves
        supervisor.may_skip = partial(_may_skip, progress, supervisor)
        hooks: Any = supervisor.optimizer._optimizer_step_post_hooks
        hooks.move_to_end(followed.hook)  # the last step's average comes after the supervisor
        if progress.loop == self._loop:
            self._announce(followed, supervisor.optimizer)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(self, followed: Followed, optimizer: Any, *_: Any) -> None:
        """Prepare for the first step of a loop. By then the script has loaded its checkpoint."""
        progress = followed.progress
        if progress.loop == self._loop:
            return
        last_step = self._last_step(optimizer)
        if last_step is not None:
            optimizer.total_steps = last_step
        self._running = [each for each in self._running if not each.has_ended]
        steps = self._steps_taken(optimizer)
        if optimizer.clock < steps < (last_step or math.inf):
            optimizer.workers.skip_to(steps)
        progress.loop = self._loop
        progress.last_step = last_step
        progress.clock = optimizer.clock
        progress.training_step = optimizer.clock
        self._running.append(progress)
        for parameter in optimizer.workers.engine.parameters():
            self._trained_by[parameter] = progress
        if followed.supervisor is not None or optimizer.method.auto is None:
            self._announce(followed, optimizer)

    def _announce(self, followed: Followed, optimizer: ConsensusOptimizer) -> None:
        """Say which model the script will get, and let a framework's loop average the workers."""
        progress, supervisor = followed.progress, followed.supervisor
        last_step = progress.last_step
        text = _SAVES_NO_MEAN if last_step is None else _SAVES_MEAN
        if self._in_loop is not None and supervisor is not None:
            self._in_loop[supervisor] = progress
            has_true_mean = supervisor.common_model.is_enabled and optimizer.method.exact_mean
            text = _SAVES_IN_LOOP if has_true_mean and last_step is not None else text
        if progress.names_saved_model and optimizer.workers.has_rounds:
            say_on_rank_0(text.format(step=last_step, model=progress.saves.usual))

    def _last_step(self, optimizer: ConsensusOptimizer) -> int | None:
        """Return the clock at which training ends; raise if it is needed and unknown."""
        if self._total_steps is not None:
            return self._total_steps
        if self._length is not None:
            in_earlier_loops = max(0, optimizer.clock - self._length.done)
            return in_earlier_loops + self._length.total
        scheduled = optimizer.workers.monitor.expected_steps  # by DeepSpeed's scheduler
        method = optimizer.method
        needs_average = method.pushes or not method.adds_differences
        if scheduled is None and needs_average and optimizer.workers.has_rounds:
            raise ValueError(
                f"--method is {method.name}, whose workers have to be averaged in the last step, "
                "and this script does not tell which step that is. Add --total-steps N to "
                "consensus-opt run, where N counts the optimizer's steps in the whole training "
                "(epochs times batches per rank, divided by the accumulation). Only streaming, "
                "as with --method controlled_streaming, can do without it"
            )
        return scheduled

    def _steps_taken(self, optimizer: ConsensusOptimizer) -> int:
        """Return the steps that training has taken, of which the optimizer's clock may not know.

        A checkpoint from a job without the prefix has no clock, nor has a new optimizer that
        replaces another in the middle of training.
        """
        engine = optimizer.workers.engine
        counts = [0 if self._length is None else self._length.done]
        if self._length is None:
            states = [each for each in engine.state.values() if isinstance(each, dict)]
            of_adam = max((int(each.get("step", 0)) for each in states), default=0)
            if of_adam > optimizer.clock + 1:  # torch.distributed.checkpoint may have added one
                counts.append(of_adam)
        if optimizer.clock > 0:
            return max(counts)
        earlier = {self._trained_by.get(parameter) for parameter in engine.parameters()}
        for replaced in earlier.intersection(self._running):
            if replaced.clock > 1:  # otherwise the two begin together, and share some parameters
                replaced.needs_average = False
                counts.append(replaced.clock)
        return max(counts)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_step(self, followed: Followed, optimizer: Any, *_: Any) -> None:
        progress, supervisor = followed.progress, followed.supervisor
        if optimizer.clock == progress.clock:  # DeepSpeed has only accumulated gradients
            return
        progress.clock = optimizer.clock
        step = max(progress.clock, progress.of_others)
        for each in self._running:
            each.of_others = 0 if each is progress else max(each.of_others, progress.clock)
        interval = step - progress.training_step
        progress.training_step = step
        progress.needs_average = not optimizer.workers.are_identical
        last_step = progress.last_step
        if last_step is None or not optimizer.workers.has_rounds:
            return
        # An optimizer that steps less often than another, as in a GAN, never reaches that clock.
        may_not_step_again = progress.clock < step <= last_step <= step + interval
        # A script counts either its batches or its updates, and a skipped step parts the two.
        dropped = 0 if supervisor is None else supervisor.bad_steps.dropped
        if last_step in (progress.clock, progress.clock + dropped) or may_not_step_again:
            _average(optimizer, supervisor)
            progress.needs_average = False
        elif progress.clock > last_step:
            say_on_rank_0(_GOES_ON.format(last_step))


def _may_skip(progress: _Progress, supervisor: Supervisor) -> bool:
    """Tell whether a step will follow the next one: the last step must not be skipped."""
    batches = supervisor.optimizer.clock + supervisor.bad_steps.dropped
    return progress.last_step is None or not progress.last_step - 2 <= batches < progress.last_step


def _average(optimizer: ConsensusOptimizer, supervisor: Supervisor | None) -> None:
    """Set all workers to their mean; collective.

    The backward pass for another optimizer may be still to come. Autograd would refuse it if it saw
    that BatchNorm's statistics have changed, although it does not use them.
    """
    workers = optimizer.workers
    if supervisor is not None:
        supervisor.common_model.statistics.repair()
        supervisor.common_model.note_equal()
    workers.drain()
    sent_before, _ = workers.traffic()
    with ExitStack() as stack:
        for buffer in (each for model in optimizer.models for each in model.buffers()):
            if not buffer.is_inference():
                stack.enter_context(_unsafe_preserve_version_counter(buffer))
        ConsensusOptimizer.synchronize(optimizer)  # Horovod's subclass uses that name for gradients
    sent, _ = workers.traffic()
    workers.monitor.log.final_average_bytes += sent - sent_before
    # timm's Lookahead would pull each worker back toward its own slow weights.
    for parameter, state in workers.engine.state.items():
        if isinstance(state, dict) and "lookahead_slow_buff" in state:
            state["lookahead_slow_buff"].copy_(parameter.detach())
