"""The smallest script under MPI; each rank is a worker.

$ mpirun -n 2 python train_mpi.py
"""

import torch
from mpi4py import MPI

from consensus_opt import ConsensusOptimizer, auto

model = torch.nn.Linear(64, 64)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
optimizer = ConsensusOptimizer(optimizer, auto(), model=model)
for x in torch.randn(100, 32, 64):
    optimizer.zero_grad()
    (model(x) - x).square().mean().backward()
    optimizer.step()
if MPI.COMM_WORLD.rank == 0:
    torch.save(model.state_dict(), "model.pt")
