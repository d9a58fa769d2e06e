"""A DDP script that does not know the package: `python script.py TASK`.

It takes a turn of some steps for each line that it reads, and answers with a line of JSON.
"""

import json
import sys
import time
from dataclasses import replace
from functools import partial
from itertools import islice

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.common import models, tasks

STEPS = 10_000
"""The length of training, of which a measurement takes only the beginning."""
UNTIMED, TIMED = 3, 16
"""The steps of a turn. The first ones find that all messages have arrived during the pause."""
TASKS = {
    "GPT": replace(
        tasks.LANGUAGE_MODEL, model=partial(models.GPT, tasks.CONTEXT, 128, 4), lr=0.003
    ),
    "ResNet-20": replace(tasks.RESNET, model=partial(models.ResNet20, 1, 10, "batch")),
}


def main() -> None:
    task = replace(TASKS[sys.argv[1]], steps=STEPS, warm_up=0.003)
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = DistributedDataParallel(task.model())
    optimizer = task.optimizer(model.parameters())
    schedule = task.schedule(optimizer)
    rank = dist.get_rank()
    batches = task.batches(0, dist.get_world_size())

    def train(steps: int) -> float:
        for x, y in islice(batches, steps):
            optimizer.zero_grad()
            loss = tasks.loss(model(x[rank]), y[rank])
            loss.backward()
            optimizer.step()
            schedule.step()
        return loss.item()

    for _ in sys.stdin:
        train(UNTIMED)
        begun, used = time.perf_counter(), time.process_time()
        loss = train(TIMED)
        seconds, cpu = (time.perf_counter() - begun) / TIMED, (time.process_time() - used) / TIMED
        package = sys.modules["consensus_opt"].__file__
        answer = {"seconds": seconds, "cpu": cpu, "loss": loss, "package": package}
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
