"""Wrote checkpoints.zip with release 0.1.0; later releases have to load it.

With that release installed: torchrun --nproc-per-node 4 write.py
"""

import shutil
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from consensus_opt.integrations import deepspeed

CASES = {"whole": (0, 1), "stage_2": (2, 2), "stage_3": (3, 2)}
"""The ZeRO stage and the replica size."""


def make(stage: int, size: int) -> Any:
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "zero_optimization": {"stage": stage, "reduce_bucket_size": 100},
        "consensus": {"method": "diloco", "period": 2, "replica_size": size},
    }
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def train(engine: Any, steps: int) -> torch.Tensor:
    """Take steps, and return outputs that depend on all weights."""
    for _ in range(steps):
        x = (torch.arange(16.0) * (1 + dist.get_rank()) + engine.global_steps).sin().view(4, 4)
        engine.backward((engine(x) - x[:, :2]).square().mean())
        engine.step()
    with torch.no_grad():
        return engine(torch.eye(5, 4))


if __name__ == "__main__":
    for name, case in CASES.items():
        engine = make(*case)
        saved = train(engine, 3)
        engine.save_checkpoint(f"checkpoints/{name}", client_state={"epoch": 7})
        torch.save([saved, train(engine, 3)], f"checkpoints/{name}_outputs_{dist.get_rank()}.pt")
    dist.barrier()
    if dist.get_rank() == 0:
        for script in Path("checkpoints").rglob("*.py"):  # DeepSpeed's copies of its own tools
            script.unlink()
        shutil.make_archive("checkpoints", "zip", "checkpoints")
