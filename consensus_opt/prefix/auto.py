"""Lets the guarantees follow the method that ``auto()``, a load or the script has chosen.

Identical workers need none. So the supervisor is made only when the job takes local steps.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from consensus_opt.methods import Method
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.patching import wrap
from consensus_opt.prefix.guarantees.fall_back import Job
from consensus_opt.prefix.guarantees.supervisor import Supervisor
from consensus_opt.prefix.last_step import Followed


class Follower:
    """Looks at the method after each step, when ``auto()`` has had its turn.

    Args:
        job: The job, which may fall back on quantized gradients.
        optimizer: Its hook keeps this object alive.
        followed: Has the optimizer's supervisor, once there is one.
        make_supervisor: Makes that; collective.
    """

    def __init__(
        self,
        job: Job,
        optimizer: ConsensusOptimizer,
        followed: Followed,
        make_supervisor: Callable[[], Supervisor],
    ) -> None:
        self._job = job
        self._followed = followed
        self._make_supervisor = make_supervisor
        self._clock = optimizer.clock
        optimizer.register_step_post_hook(self._after_step)

    @property
    def supervisor(self) -> Supervisor | None:
        """The optimizer's supervisor, once it has taken local steps."""
        return self._followed.supervisor

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_step(self, optimizer: Any, *_: Any) -> None:
        only_accumulates = optimizer.clock == self._clock  # as DeepSpeed's engine may
        lacks_supervisor = optimizer.workers.has_rounds and self.supervisor is None  # after a load
        if only_accumulates or not (optimizer.method.auto or lacks_supervisor):
            return
        self._clock = optimizer.clock
        optimizer._defer(partial(self._follow, optimizer, optimizer._keeper))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _follow(self, optimizer: Any, keeper: object) -> None:
        """``keeper`` is the one that has taken the step."""
        if not self._job.options.has_local_steps:  # another optimizer has met an obstacle
            optimizer.set_method(self._job.options.method)
        self.after_choice(optimizer, keeper)

    def after_choice(self, optimizer: Any, keeper: object) -> None:
        """Follow the method, which may no longer be that of this keeper; collective."""
        supervisor = self._supervisor_for(optimizer)
        if supervisor is not None and optimizer._keeper is not keeper:
            supervisor.after_change()

    def after_loading_workers(self, optimizer: ConsensusOptimizer) -> None:
        """Follow a checkpoint, which may have brought local steps with it; collective."""
        if (supervisor := self._supervisor_for(optimizer)) is not None:
            supervisor.after_loading_workers()

    def follow_calls(self, optimizer: ConsensusOptimizer) -> None:
        """Keep the common model right when the script asks for the mean, or for another method."""
        wrap(optimizer.mean_model, "around", self._without_common_model)
        wrap(optimizer, "set_method", partial(self._set_method, optimizer))

    def _set_method(self, optimizer: ConsensusOptimizer, original: Any, method: Method) -> None:
        keeper = optimizer.workers.keeper
        with self._job.script.own_weights():
            original(method)
            self.after_choice(optimizer, keeper)
        self._job.resume_watch(optimizer.models)

    @contextmanager
    def _without_common_model(self, around: Any, is_permanent: bool) -> Iterator[None]:
        """Surround the optimizer's own mean model, which must not be taken for a script's write."""
        supervisor = self.supervisor
        if supervisor is None or not supervisor.common_model.is_available:
            with around(is_permanent):
                yield
            return
        self._job.script.hide()
        supervisor.common_model.forget()
        with around(is_permanent):
            yield
        if is_permanent:
            supervisor.common_model.note_equal()
        else:
            supervisor.common_model.renew(supervisor.optimizer.workers, supervisor.steps_taken)
        self._job.resume_watch(supervisor.optimizer.models)

    def _supervisor_for(self, optimizer: ConsensusOptimizer) -> Supervisor | None:
        """Return the supervisor, and make it if local steps have just begun; collective."""
        if self._followed.supervisor is None and optimizer.workers.has_rounds:
            self._job.training.supervise(self._followed, self._make_supervisor())
        return self._followed.supervisor
