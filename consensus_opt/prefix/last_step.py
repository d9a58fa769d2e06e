"""Follows local steps under ``consensus-opt run``, so that the last step leaves the mean model.

Every decision here rests on counts of steps, which are the same on all ranks. None depends on which
optimizers are still alive, because each rank collects its garbage at other times.
"""

import math
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.prefix.kept_workers import KeptWorkers
from consensus_opt.prefix.local_steps.obstacles import workers_differ
from consensus_opt.prefix.local_steps.supervisor import (
    Supervisor,
    has_common_model,
    steps_between_means,
)
from consensus_opt.prefix.local_steps.weights import unnoticed_by_autograd
from consensus_opt.prefix.notices import explain_long_wait, say_on_rank_0
from consensus_opt.prefix.parameter_keys import by_parameter

_FEW_STEPS = 16
"""A saved model may lack this many final steps. Rarer means require the length of training."""
_SAVES_OWN = " What the script saves before that is worker 0's model."
_GOES_ON = (
    "Training goes on after step {}, which should have been its last, so the workers differ "
    "again. {} has to count all steps, also those before a resume."
)


class _Length(NamedTuple):
    """The steps that a framework has taken when its loop begins, and will have taken at its end."""

    done: int
    total: int


@dataclass(eq=False)
class _Progress:
    """How far one optimizer has come.

    Attributes:
        clock: Its clock after its latest step.
        training_step: The largest clock at that time of the optimizers that train beside it.
        of_others: The largest clock that another optimizer has reached since its latest step.
        last_step: The step with which training should end, if that is known.
        loop: The number of the framework's loop from which it has its ``last_step``.
        needs_average: Whether the workers differ, and no later optimizer has taken over.
        method: The method of its latest step, if that was a local step.
    """

    clock: int = 0
    training_step: int = 0
    of_others: int = 0
    last_step: int | None = None
    loop: int | None = None
    needs_average: bool = False
    method: Method | None = None

    @property
    def has_ended(self) -> bool:
        return self.last_step is not None and self.clock >= self.last_step

    def saved_model(self) -> str:
        """Return the summary's sentence about the model that was saved, or an empty text."""
        if self.method is None:
            return ""
        if has_common_model(self.method):
            steps = steps_between_means(self.method)
            when = f"every {steps} steps" if math.isfinite(steps) else "in each round"
            return f"Evaluations and saves got the workers' mean, which was renewed {when}."
        return "What the script has saved is worker 0's model." * self.needs_average

    def final_warning(self) -> str:
        """Return what to say at exit if the script has not got the mean model that it expected."""
        if self.last_step is None or self.method is None or not self.needs_average:
            return ""
        saved = "worker 0's model, and not the mean"
        if has_common_model(self.method):
            saved = "the workers' mean of an earlier step"
            if steps_between_means(self.method) <= _FEW_STEPS:
                return ""
        return (
            f"Training ended at step {self.training_step}, and not at step {self.last_step}, so "
            f"what the script has saved at its end is {saved}. If that was the whole training, "
            f"write --total-steps {self.training_step}."
        )


class Training:
    """The optimizers that take local steps in this process, and the length of their training.

    Args:
        total_steps: The number of the last step, if the user has given it.
        is_edited: Whether the script uses our classes or DeepSpeed's ``"consensus"`` block, and so
            can ask for the mean itself.
        kept: Saves the workers' own weights before they are averaged.

    Attributes:
        own_lengths: The ``total_steps`` of each optimizer that the script or a block has made.
    """

    def __init__(
        self, total_steps: int | None, is_edited: bool = False, kept: KeptWorkers | None = None
    ) -> None:
        self._kept = kept
        self.total_steps = total_steps
        self.own_lengths: Any = WeakIdKeyDictionary()
        self.is_edited = is_edited
        self._length: _Length | None = None
        self._loop = 0
        self._running: list[_Progress] = []
        self._in_loop: dict[Supervisor, _Progress] | None = None  # None outside of a framework
        self._trained_by = by_parameter()  # the latest _Progress of each parameter

    def begin_loop(self, done: int, total: float) -> None:
        """Note that a framework begins its loop, with ``done`` of ``total`` steps taken."""
        self._length = _Length(done, int(total)) if 0 < total < math.inf else None
        self._loop += 1
        self._running = []
        self._in_loop = {}

    def take_mean(self) -> None:
        """Give an evaluation or a save inside a framework's loop the present mean; collective."""
        for supervisor in self._in_loop or ():
            supervisor.take_mean()

    def end_loop(self) -> None:
        """Average workers that an early stop has left apart; collective."""
        for supervisor, progress in (self._in_loop or {}).items():
            workers = supervisor.optimizer.workers
            if workers.has_rounds and (progress.needs_average or progress.has_ended):
                if supervisor.common_model.has_loaded_weights:  # the framework's best model
                    supervisor.common_model.release()
                if workers_differ(workers):
                    _average(supervisor.optimizer, self._kept)
                with supervisor.own_weights():
                    supervisor.common_model.release()
                progress.needs_average = False
        self._in_loop = None
        self._length = None  # the script may go on with a loop of its own

    def follow(self, supervisor: Supervisor) -> None:
        """Give an optimizer the length of training, and average the workers in its last step."""
        optimizer, progress = supervisor.optimizer, _Progress()
        if self.total_steps is not None:  # a rank in hvd.join() answers rounds before any step
            optimizer.total_steps = self.total_steps
        monitor = optimizer.workers.monitor
        if (rounds := optimizer.workers.rounds) is not None:
            rounds.round_monitor.excuses_next_step = True  # the library may have averaged it
        if not (self.is_edited and optimizer.method.topology is not None):
            monitor.log.saved_model = progress.saved_model
            monitor.log.missing_mean = progress.final_warning
        hook = optimizer.register_step_pre_hook(partial(self._before_step, progress, supervisor))
        # An adapter's own hook may need total_steps already.
        optimizer._optimizer_step_pre_hooks.move_to_end(hook.id, last=False)  # type: ignore[attr-defined]
        optimizer.register_step_post_hook(partial(self._after_step, progress))
        explain_long_wait(optimizer.workers.context.guard, optimizer.transport)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(
        self, progress: _Progress, supervisor: Supervisor, optimizer: ConsensusOptimizer, *_: object
    ) -> None:
        """Prepare for the first step of a loop. By then the script has loaded its checkpoint."""
        if progress.loop == self._loop:
            return
        last_step = self.last_step(optimizer)
        if last_step is not None:
            optimizer.total_steps = last_step
        self._running = [other for other in self._running if not other.has_ended]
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
        if self._in_loop is not None:
            self._in_loop[supervisor] = progress
        if optimizer.workers.has_rounds and last_step:
            caveat = "" if has_common_model(optimizer.method) else _SAVES_OWN
            optimizer.workers.monitor.log.add_note(
                f"Step {last_step} averages the workers.{caveat}"
            )

    def last_step(self, optimizer: ConsensusOptimizer) -> int | None:
        """Return the clock at which training ends; raise if it is needed and unknown."""
        given: int | None = self.total_steps or self.own_lengths.get(optimizer)
        if given is not None:
            return given
        if self._length is not None:
            in_earlier_loops = max(0, optimizer.clock - self._length.done)
            return in_earlier_loops + self._length.total
        scheduled = optimizer.workers.monitor.expected_steps  # by a scheduler
        method = optimizer.method
        is_rare = has_common_model(method) and steps_between_means(method) > _FEW_STEPS
        if self.is_edited and not is_rare:
            return None
        needs_length = is_rare or method.pushes
        needs_length |= method.topology is not None and not method.adds_differences
        if scheduled is None and needs_length and optimizer.workers.has_rounds:
            how = "Add --total-steps N to consensus-opt run"
            if self.is_edited:
                how = f"Write {optimizer.workers.engine.spell('total_steps', 'N')}"
            raise ValueError(
                f"{'the method' if self.is_edited else '--method'} is {method.name}, which has to "
                "know the last step of the training, and this script does not tell which step that "
                f"is. {how}, where N counts the optimizer's steps in the whole training (epochs "
                "times batches per rank, divided by the accumulation)"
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
            states = [state for state in engine.state.values() if isinstance(state, dict)]
            of_adam = max((int(state.get("step", 0)) for state in states), default=0)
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
    def _after_step(self, progress: _Progress, optimizer: ConsensusOptimizer, *_: object) -> None:
        if optimizer.clock == progress.clock:  # DeepSpeed has only accumulated gradients
            return
        progress.clock = optimizer.clock
        step = max(progress.clock, progress.of_others)
        for other in self._running:
            other.of_others = 0 if other is progress else max(other.of_others, progress.clock)
        interval = step - progress.training_step
        progress.training_step = step
        progress.needs_average = not optimizer.workers.own.are_identical
        progress.method = optimizer.method if optimizer.workers.has_rounds else None
        last_step = progress.last_step
        if last_step is None or not optimizer.workers.has_rounds:
            return
        # An optimizer that steps less often than another, as in a GAN, never reaches that clock.
        may_not_step_again = progress.clock < step <= last_step <= step + interval
        if last_step == progress.clock or may_not_step_again:
            _average(optimizer, self._kept)
            progress.needs_average = False
        elif progress.clock > last_step:
            option = '"total_steps"' if self.is_edited else "--total-steps"
            say_on_rank_0(_GOES_ON.format(last_step, option))


def _average(optimizer: ConsensusOptimizer, kept: KeptWorkers | None) -> None:
    """Set all workers to their mean; collective."""
    workers = optimizer.workers
    workers.own.drain()
    if kept is not None:
        with workers.own_weights():
            kept.save(optimizer)
    with unnoticed_by_autograd(optimizer.models):
        ConsensusOptimizer.synchronize(optimizer)  # Horovod's subclass uses that name for gradients
    # timm's Lookahead would pull each worker back toward its own slow weights.
    for parameter, state in workers.engine.state.items():
        if isinstance(state, dict) and "lookahead_slow_buff" in state:
            state["lookahead_slow_buff"].copy_(parameter.detach())
