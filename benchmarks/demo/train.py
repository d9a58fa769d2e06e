"""An ordinary script for DDP, which trains a small GPT. It knows nothing of consensus-opt."""

import argparse
import time
from dataclasses import replace

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common.tasks import LANGUAGE_MODEL, loss

TASK = replace(LANGUAGE_MODEL, steps=600, warm_up=0.1)
SEED = 3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=TASK.steps)
    parser.add_argument("--seed", type=int, default=SEED)
    options = parser.parse_args()
    # A shorter job keeps the steps of the warm-up. With fewer, a rounding moves its loss by 0.1.
    warm_up = TASK.warm_up * TASK.steps / options.steps
    task = replace(TASK, steps=options.steps, warm_up=warm_up)
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(options.seed)
    model = DistributedDataParallel(task.model())
    optimizer = task.optimizer(model.parameters())
    scheduler = task.schedule(optimizer)

    started = time.perf_counter()
    for step, (inputs, targets) in enumerate(task.batches(options.seed, dist.get_world_size()), 1):
        optimizer.zero_grad()
        training_loss = loss(model(inputs[rank]), targets[rank])
        training_loss.backward()
        optimizer.step()
        scheduler.step()
        if rank == 0 and step % 100 == 0:
            print(f"step {step} of {task.steps}: loss {training_loss.item():.3f}", flush=True)
    seconds = time.perf_counter() - started
    if rank == 0:
        print(f"held-out loss {task.held_out_loss(model.module):.3f} after {seconds:.2f} s")
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
