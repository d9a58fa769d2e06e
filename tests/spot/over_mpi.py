"""A script that trains over MPI for ever."""

from itertools import count

import torch

from consensus_opt import ConsensusOptimizer, local_sgd
from tests.spot.task import BATCH, Network, samples

model = Network()
optimizer = ConsensusOptimizer(torch.optim.SGD(model.parameters(), 0.01), local_sgd(2))
for step in count():
    optimizer.zero_grad()
    model(*samples(BATCH, step))["loss"].backward()
    optimizer.step()
    print(f"step {step}", flush=True)
