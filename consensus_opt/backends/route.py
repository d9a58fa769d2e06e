"""The gradient route: the one object of an optimizer that decides which ranks average gradients.

``gradient_sync/routes/__init__.py`` chooses the route for an engine.
"""

from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor

from consensus_opt.transports.tensors import local
from consensus_opt.transports.transport import Transport
lazy from consensus_opt.backends.ddp_watch import DDPWatch


class Route:
    """Averages gradients inside a worker, or across workers through an ``Exchange``.

    These are the route's two *settings*, and each undoes the other. With an exchange of 32 bits,
    averaging across workers is an exact all-reduce over all ranks. Changing the setting sends no
    message, because one rank may load a checkpoint before the others do; :meth:`settle` is the
    collective part.

    This base class does nothing. It serves simulated (stacked) workers and elastic jobs, which have
    nothing to set.

    Attributes:
        transport: Reaches the other workers.
        watch: Finds the DistributedDataParallel around the parameters, if there may be one.
        averages_whole_model: Whether the plain library also averages the gradients of a model's
            parameters that the optimizer does not hold.
    """

    watch: DDPWatch | None = None
    averages_whole_model = False

    def __init__(self, transport: Transport) -> None:
        self.transport = transport

    # ------------------------------------------------------------------ the settings

    def within_worker(self) -> None:
        """From now on, average gradients only over the ranks of this worker."""

    def across_workers(self, exchange: Any) -> None:
        """From now on, let this exchange average the gradients before the script sees them."""

    def check_within_worker(self) -> None:
        """Raise if a running job cannot change to :meth:`within_worker`; change nothing."""

    def check_across_workers(self) -> None:
        """Raise if a running job cannot change to :meth:`across_workers`; change nothing."""

    def layout(self) -> dict[str, object]:
        """Describe what has to be equal in all workers before they can share an exchange."""
        return {}

    def broadcasts_buffers(self) -> bool | None:
        """Tell whether the script has asked for rank 0's buffers; None if its library cannot."""
        return None

    def obstacle(self) -> str:
        """Return why the workers cannot go on with local steps; all ranks get the same answer."""
        return ""

    def settle(self) -> None:
        """Open the connections that the setting needs, and close the others; collective."""

    # ------------------------------------------------------------------ around a step

    def gradients(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        """Return the values from which this rank would compute the update of these parameters."""
        found = (local(grad) for p in parameters if (grad := p.grad) is not None)
        return [gradient._values() if gradient.is_sparse else gradient for gradient in found]

    def mark_rank_local(self) -> None:
        """Tell the inventory which parameters this route leaves to each rank."""

    def before_step(self) -> None:
        """Prepare the route at the beginning of the optimizer's ``step()``."""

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
