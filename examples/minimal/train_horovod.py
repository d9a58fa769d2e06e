"""The smallest script under Horovod; each rank is a worker.

$ horovodrun -np 2 python train_horovod.py
"""

import torch

import consensus_opt.integrations.horovod as hvd  # in place of horovod.torch
from consensus_opt import auto

hvd.init()
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
optimizer = hvd.DistributedOptimizer(optimizer, method=auto(), model=model)
for x in torch.randn(100, 32, 64):
    optimizer.zero_grad()
    (model(x) - x).square().mean().backward()
    optimizer.step()
if hvd.rank() == 0:
    torch.save(model.state_dict(), "model.pt")
hvd.barrier()
