"""An average of your own, which weights the workers by a statistic that they measure."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

from consensus_opt import Method
from consensus_opt.methods.averaging import Weighted
from consensus_opt.methods.timing import Every
from consensus_opt.simulation import Simulation


@dataclass(frozen=True)
class BetterHalf(Weighted):
    """The mean of the workers whose loss is not above the median."""

    by = "loss"

    def weights(self, measured):
        chosen = measured <= np.median(measured)
        return chosen / chosen.sum()


workers = Simulation(nn.Linear(4, 2), 8, Method(Every(4), BetterHalf()))
for _ in range(4):
    workers.step(torch.randn(8, 16, 4), torch.randint(0, 2, (8, 16)))
assert workers.optimizer.consensus_distance() == 0
