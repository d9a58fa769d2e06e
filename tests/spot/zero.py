"""A DeepSpeed script that knows nothing of this package, and resumes from its last checkpoint."""

import deepspeed
import torch

from tests.spot.task import BATCH, Network, report, samples

STEPS = 90
CONFIG = {
    "train_micro_batch_size_per_gpu": BATCH,
    "zero_optimization": {"stage": 2},
    "checkpoint": {"use_node_local_storage": True},
}

deepspeed.init_distributed("gloo")
model = Network()
optimizer = torch.optim.AdamW(model.parameters(), 0.002)
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=CONFIG)
engine.load_checkpoint("run")
print(f"rank {engine.global_rank} begins at step {engine.global_steps}")
for step in range(engine.global_steps, STEPS):
    batch = samples(BATCH, seed=STEPS * (1 + engine.global_rank) + step)
    engine.backward(engine(*batch)["loss"])
    engine.step()
    if engine.global_steps % 30 == 0:
        engine.save_checkpoint("run")
report(model)
