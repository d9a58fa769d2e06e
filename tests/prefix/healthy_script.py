"""A plain script for DDP, which wraps its optimizer if it gets the argument ``wrapped``."""

import sys

import torch
import torch.distributed as dist
from torch import nn

STEPS = 80


def train() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10))
    model = nn.parallel.DistributedDataParallel(network)
    teacher = torch.randn(64, 10)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    if "wrapped" in sys.argv:
        from consensus_opt import ConsensusOptimizer, auto

        optimizer = ConsensusOptimizer(optimizer, auto(link=30), model=model)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    torch.manual_seed(1 + dist.get_rank())
    for x in torch.randn(STEPS, 32, 64):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), (x @ teacher).argmax(1)).backward()
        optimizer.step()
        scheduler.step()
    if "wrapped" in sys.argv:
        optimizer.eval()
    dist.barrier()


if __name__ == "__main__":
    train()
