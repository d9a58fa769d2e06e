"""The GPT of `gpt.py` with DDP, then with `auto()`: a first job for several nodes.

    torchrun --nproc-per-node 2 examples/gpt_ddp.py README.md docs/*.md

The ranks of a node are one worker; on a single node each rank is.
"""

import argparse
import time
from pathlib import Path

import torch
import torch.distributed as dist
from gpt import GPT, connect, loss_of, read, report
from torch.nn.parallel import DistributedDataParallel

from consensus_opt import ConsensusOptimizer, auto
from consensus_opt.integrations.environment import local_rank

parser = argparse.ArgumentParser(formatter_class=argparse.ArgumentDefaultsHelpFormatter)
parser.add_argument("text", type=Path, nargs="+", help="files")
parser.add_argument("--steps", type=int, default=200, help="of each training")
parser.add_argument("--batch-size", type=int, default=16, help="sequences per rank and step")
parser.add_argument("--context", type=int, default=64, help="bytes of a sequence")
options = parser.parse_args()

device, rank = connect()
if not dist.is_initialized():
    parser.error("no launcher started this process; write torchrun --nproc-per-node 2 ...")
train, test = read(options.text)
per_node = torch.tensor(local_rank() + 1, device=device)
dist.all_reduce(per_node, dist.ReduceOp.MAX)
size = int(per_node) if per_node < dist.get_world_size() else 1
if rank == 0:
    print(f"{dist.get_world_size()} ranks train twice, for {options.steps} steps.", flush=True)

for name, method in {
    "DDP": None,
    f"auto(), replica_size={size}": auto(),
}.items():
    torch.manual_seed(0)
    model = DistributedDataParallel(GPT(options.context).to(device))
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0.1)
    if method:
        optimizer = ConsensusOptimizer(optimizer, method, model=model, replica_size=size)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 2e-3, options.steps)

    torch.manual_seed(rank)  # each rank samples its own batches
    times = [time.perf_counter()]
    for _ in range(options.steps):
        optimizer.zero_grad()
        loss_of(model, train, options, options.batch_size).backward()
        optimizer.step()
        scheduler.step()
        times.append(time.perf_counter())
    times = times[options.steps // 10 :]  # the first steps connect and allocate

    if rank == 0:
        step = (times[-1] - times[0]) / (len(times) - 1)
        result = report(model.module, test, options)
        print(f"{name}: {1e3 * step:.0f} ms a step, {result}", flush=True)
dist.barrier()
dist.destroy_process_group()
