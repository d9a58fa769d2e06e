"""One rank of a job in the race. It knows nothing of consensus-opt.

Its arguments are the fields of a `Job` as JSON, and a file for the result. The job of `auto` is
that of DDP, started under the prefix.
"""

import json
import math
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.race import task
from benchmarks.race.nodes import NODES


def train(
    method: str, settings: dict[str, float], lr: float, steps: int, seed: int, **_: object
) -> dict[str, float | None]:
    """Return the final loss, and the seconds from wrapping the model until all ranks are done."""
    batches = task.batches(seed, steps, dist.get_world_size())[:, dist.get_rank()]
    torch.manual_seed(seed)
    model = task.model()
    optimizer = task.optimizer(model.parameters(), lr=lr)
    dist.barrier()
    begun = time.perf_counter()
    node = NODES[method](model, optimizer, steps, **settings)
    for step, sequences in enumerate(batches):
        optimizer.param_groups[0]["lr"] = lr * task.lr_factor(step, steps)
        optimizer.zero_grad()
        task.loss(node.network, sequences).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), task.CLIP)
        optimizer.step()
        node.after_step(taken=step + 1)
    dist.barrier()
    seconds = round(time.perf_counter() - begun, 2)
    loss = task.held_out_loss(model)
    return {"seconds": seconds, "loss": round(loss, 4) if math.isfinite(loss) else None}


if __name__ == "__main__":
    torch.set_flush_denormal(True)  # the moments of rare characters decay to slow, tiny numbers
    dist.init_process_group("gloo")
    result = train(**json.loads(sys.argv[1]))
    if dist.get_rank() == 0:
        Path(sys.argv[2]).write_text(json.dumps(result))
    dist.barrier()
    dist.destroy_process_group()
