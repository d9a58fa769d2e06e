"""The gradient route: the one object of an optimizer that decides which ranks average gradients.

``_routes/__init__.py`` chooses the route for an engine, and says where each one is.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from consensus_opt.transports.transport import Transport

if TYPE_CHECKING:
    from consensus_opt.backends.ddp_watch import DDPWatch


class Route:
    """Averages gradients inside a worker, or across workers through an ``Exchange``.

    An exchange of 32 bits makes the latter an exact all-reduce over all ranks. Each setting undoes
    the one before it. Setting a route sends no message, because one rank may load a checkpoint
    before the others do; :meth:`settle` is the collective part.

    This class itself serves workers that have nothing to set: stacked and elastic ones.

    Attributes:
        transport: Reaches the other workers.
        watch: Finds the DistributedDataParallel around the parameters, if there may be one.
    """

    watch: DDPWatch | None = None

    def __init__(self, transport: Transport) -> None:
        self.transport = transport

    # ------------------------------------------------------------------ the settings

    def within_worker(self) -> None:
        """From now on, average gradients only over the ranks of this worker."""

    def across_workers(self, exchange: Any) -> None:
        """From now on, let this exchange average the gradients before the script sees them."""

    def check_within_worker(self) -> None:
        """Raise if a running job cannot change to that setting; it changes nothing."""

    def check_across_workers(self) -> None:
        """Raise if a running job cannot change to that setting; it changes nothing."""

    def layout(self) -> dict[str, object]:
        """Describe what has to be equal in all workers before they can share an exchange."""
        return {}

    def settle(self) -> None:
        """Open the connections that the setting needs, and close the others; collective."""

    # ------------------------------------------------------------------ around a step

    def no_sync(self) -> AbstractContextManager[Any]:
        """Return a block for backward passes that only accumulate, where there is no DDP."""
        return nullcontext()

    def mark_rank_local(self) -> None:
        """Tell the inventory which parameters this route leaves to each rank."""

    def before_step(self) -> None:
        """Do what precedes ``step()``."""

    def before_update(self) -> None:
        """Average across workers the gradients that no backward pass has completed."""

    def after_step(self, spare_steps: Callable[[], int]) -> None:
        """Take note of a local step; ``spare_steps`` tells how many follow before a round."""

    def end_first_step(self) -> bool:
        """End the first step after a change to ``across_workers``.

        Returns:
            Whether its gradients took the new route. They did not if the script changed the method
            between the backward pass and the step. All ranks get the same answer.
        """
        return True
