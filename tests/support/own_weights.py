"""A worker's own weights, which a script under the prefix's rule cannot read."""

from torch import Tensor, nn

from consensus_opt.prefix.patches import job_of_process
from tests.support.problems import flat


def own(model: nn.Module) -> Tensor:
    """Return this worker's own parameters in one vector."""
    with job_of_process().script.own_weights():
        return flat(model)
