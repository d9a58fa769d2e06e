"""A worker's own weights, which a script under the prefix's rule cannot read."""

from torch import Tensor, nn

from consensus_opt.prefix.local_steps.supervisor import own_weights
from tests.support.problems import flat


def own(model: nn.Module) -> Tensor:
    """Return this worker's own parameters in one vector."""
    with own_weights():
        return flat(model)
