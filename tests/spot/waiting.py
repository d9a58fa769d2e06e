"""An unedited script whose rank 1 is first busy, and which then trains for ever."""

import ctypes
import sys

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
if dist.get_rank() == 1:
    ctypes.PyDLL(None).sleep(int(sys.argv[1]))  # this holds the GIL, as a compiler may
dist.barrier()
print(f"rank {dist.get_rank()} was patient")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(10**6):
    optimizer.zero_grad()
    model(torch.randn(8, 64)).square().mean().backward()
    optimizer.step()
    print(f"step {step}")
