"""``consensus-opt run`` under ``hvd.elastic``: the optimizers begin anew after each reset.

Horovod resets a job when its set of hosts changes. A new worker knows nothing of the past, so
before a reset the other workers give up their connections and the state of their method. Horovod
then hands on the weights and the optimizer. When the ranks enter the script's training function,
all of them connect in the same way, with rank 0's method.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary

lazy from horovod.common.exceptions import HorovodInternalError, HostsUpdatedInterrupt

from consensus_opt.backends import ledger
from consensus_opt.backends.gloo import GlooTransport
from consensus_opt.backends.gradients import coordinator
from consensus_opt.optimizer import ConsensusOptimizer
from consensus_opt.patching import instances
from consensus_opt.prefix.job import PrefixedJob


class Resets:
    """Disconnects the optimizers of an elastic job before each reset, and connects them after it.

    Args:
        job: The job of this process.
        connect: Connects one optimizer to the present ranks; collective.
    """

    def __init__(self, job: PrefixedJob, connect: Callable[[Any], None]) -> None:
        self._job = job
        self._connect = connect
        self._is_connected: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()

    def add(self, optimizer: Any) -> None:
        """Connect an optimizer when the script's function begins, or else after its next step."""
        self._is_connected[optimizer] = False
        optimizer.register_step_post_hook(lambda stepped, *_: stepped._defer(self._enter))

    def run(
        self, original: Callable[..., Any], function: Callable[..., Any], reset: Callable[[], None]
    ) -> Any:
        """Stand in for the function behind the decorator ``hvd.elastic.run``."""

        @wraps(function)
        def train(*args: Any, **kwargs: Any) -> Any:
            try:
                self._enter()
                return function(*args, **kwargs)
            except HorovodInternalError:
                self._leave()  # before Horovod restores the last commit
                raise
            except HostsUpdatedInterrupt:
                self._average()
                raise

        def leave_and_reset() -> None:
            self._leave()
            reset()

        return original(train, leave_and_reset)

    def _enter(self) -> None:
        for optimizer, is_connected in list(self._is_connected.items()):
            if not is_connected:
                self._is_connected[optimizer] = True
                _remove_hooks(optimizer)
                self._connect(optimizer)

    def _average(self) -> None:
        """Average the workers while all of them still answer; Horovod would keep only rank 0's."""
        for optimizer in list(self._is_connected):
            if optimizer.workers.has_rounds:
                ConsensusOptimizer.synchronize(optimizer)

    def _leave(self) -> None:
        self._job.forget_optimizers()
        for transport in instances(GlooTransport):
            transport.drop_messages()  # the ranks that wait for this one fail too
        for optimizer in list(self._is_connected):
            _remove_hooks(optimizer)
            optimizer._disconnect()
            self.add(optimizer)
        coordinator.restart()
        ledger.restart()


def _remove_hooks(optimizer: ConsensusOptimizer) -> None:
    """Remove the hooks with which the prefix has followed an optimizer."""
    for kind in "step_pre", "step_post":
        hooks = getattr(optimizer, f"_optimizer_{kind}_hooks")
        for key, hook in list(hooks.items()):
            if str(getattr(hook, "func", hook).__module__).startswith(f"{__package__}."):
                del hooks[key]
