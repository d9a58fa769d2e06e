"""A DDP script for the training of `text.py`, which knows nothing of consensus-opt.

Its arguments are the device, the number of steps to take of that training, and a file for results.
"""

import json
import os
import platform
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.gpu import text


def main(device: torch.device, steps: int, file: Path) -> None:
    rank = int(os.environ["RANK"])
    if device.type == "cuda":
        os.environ["NCCL_HOSTID"] = f"{platform.node()}-{rank}"  # so that NCCL uses its sockets
        os.environ["LOCAL_RANK"] = str(gpu := rank % torch.cuda.device_count())
        torch.cuda.set_device(gpu)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    size = text.SIZES[device.type]
    batches, held_out = size.sequences(0, device)
    network = size.model(0).to(device)
    model = DistributedDataParallel(network, init_sync=False)  # all ranks have the same seed
    scheduler = text.adamw(model.parameters(), text.LR, size.steps)
    ends, begun = [], time.perf_counter()
    for batch in batches[:steps]:
        model.zero_grad()
        loss = text.loss_on(model, batch.chunk(dist.get_world_size())[rank])
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), text.CLIP)
        scheduler.optimizer.step()
        scheduler.step()
        loss.item()  # as a script does that logs it
        ends.append(time.perf_counter() - begun)
    if rank == 0:
        file.write_text(json.dumps({"ends": ends, "loss": text.evaluate(network, held_out)}))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(torch.device(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]))
