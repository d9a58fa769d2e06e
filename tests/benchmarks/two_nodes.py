"""One of four ranks that train a small ResNet for a few steps, with each node as one worker."""

import json
import sys
from dataclasses import replace
from pathlib import Path

import torch

from benchmarks.common.tasks import RESNET
from benchmarks.nodes.steps import wrap
from consensus_opt import controlled_streaming
from consensus_opt.integrations.environment import place

if __name__ == "__main__":
    launcher, file = sys.argv[1:]
    torch.manual_seed(0)
    task = replace(RESNET, steps=8)
    optimizer, step = wrap(launcher, task, model := task.model(), controlled_streaming())
    schedule, rank = task.schedule(optimizer), place().rank
    for x, y in task.batches(seed=0, workers=4):
        step(x[rank], y[rank])
        schedule.step()
    with optimizer.averaged():
        found = {"loss": task.held_out_loss(model), "workers": optimizer.transport.size}
    if rank == 0:
        Path(file).write_text(json.dumps(found))
