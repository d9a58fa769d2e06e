"""A training that nodes may leave and join at any time; docs/elastic.md explains it.

pip install scikit-learn    # for the images
consensus-opt store         # once; then in each of as many shells as you like:
CONSENSUS_OPT_STORE=127.0.0.1 torchrun --standalone examples/elastic.py

Without that variable it is an ordinary job: torchrun --nproc-per-node 4 examples/elastic.py
"""

import argparse
import os
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, RandomSampler, TensorDataset, random_split

from consensus_opt import ConsensusOptimizer, controlled_streaming, local_sgd

parser = argparse.ArgumentParser(description="Train on images of digits.")
parser.add_argument("--steps", type=int, default=3000)
parser.add_argument("--pause", type=float, default=0.1, help="seconds to sleep in each step")
parser.add_argument("--by-time", action="store_true", help="use local SGD; slow nodes skip steps")
args = parser.parse_args()
dist.init_process_group("gloo")

images, labels = map(torch.tensor, load_digits(return_X_y=True))
digits = TensorDataset(images.float() / 16, labels)
train, test = random_split(digits, [0.8, 0.2], torch.Generator().manual_seed(0))
generator = torch.Generator()
generator.seed()  # each process reads all data, in an order of its own
sampler = RandomSampler(train, num_samples=32 * args.steps, generator=generator)
batches = iter(DataLoader(train, 32, sampler=sampler))

model = DistributedDataParallel(nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
# A slow node can skip steps only if the method has several steps between two rounds.
method = local_sgd(period=10) if args.by_time else controlled_streaming()
optimizer = ConsensusOptimizer(optimizer, method, model=model)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)

for step in optimizer.steps(args.steps, scheduler, by_time=args.by_time):
    x, y = next(batches)
    optimizer.zero_grad()
    F.cross_entropy(model(x), y).backward()
    time.sleep(args.pause)
    optimizer.step()
    scheduler.step()
    if (step + 1) % 50 == 0:
        x, y = digits[test.indices]
        with optimizer.averaged(), torch.no_grad():
            accuracy = (model(x).argmax(1) == y).float().mean()
        if dist.get_rank() == 0:
            workers = optimizer.transport.size
            print(f"pid {os.getpid()}, step {step + 1}: {workers} workers, accuracy {accuracy:.1%}")

dist.destroy_process_group()
