"""One ordinary training loop, and what changes in it when workers average parameters.

    python -m benchmarks.train                                        # one worker
    torchrun --nproc-per-node 4 -m benchmarks.train --method dppf     # four of them
    mpirun -n 4 python -m benchmarks.train --method dppf              # by MPI

The loop is `trainer.fit`. The model that is judged is the mean of the workers, which
`optimizer.averaged()` puts in place (see common/evaluate.py).
"""

from __future__ import annotations

import math
import time
from argparse import Namespace
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim import SGD, AdamW, Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler
from tqdm import tqdm

from benchmarks.common import data, report
from benchmarks.common.data import load, steps_per_epoch
from benchmarks.common.evaluate import quality, traffic
from benchmarks.common.models import build
from benchmarks.train import record
from benchmarks.train.launch import Worker, launch
from benchmarks.train.options import parse
from benchmarks.train.recipes import recipe
from benchmarks.train.trainer import distribute, fit, lr_factor
from consensus_opt import JsonLines, checkpoint


def main(arguments: Sequence[str] | None = None) -> None:
    """Train as the command line says, in as many processes as the launcher started."""
    options = parse(arguments)
    with launch(options.device, options.engine) as worker:
        train(options, worker)


def train(options: Namespace, worker: Worker) -> None:
    """Train one model on all workers, measure it after each epoch, and write it all down."""
    begun = time.perf_counter()
    split = load(options.data, options.data_dir, limit=options.limit, downsample=options.downsample)
    split = data.redraw(split, options.redrawn, options.seed).to(worker.device)
    torch.manual_seed(options.seed)
    model = build(options.model, split, options.norm).to(worker.device)
    steps = options.epochs * steps_per_epoch(len(split.train_x), options.batch_size, worker.size)
    kind = {"lr": options.lr, "weight_decay": options.weight_decay}
    inner: Optimizer
    if options.model == "vit":
        inner = AdamW(model.parameters(), **kind, fused=True)
    else:
        nesterov = options.nesterov and options.momentum > 0
        inner = SGD(model.parameters(), momentum=options.momentum, nesterov=nesterov, **kind)
    telemetry = JsonLines(Path(options.out, record.ROUNDS)) if worker.first else None
    layout = (worker, options.sharding, options.replica_size)
    network, optimizer = distribute(
        model, inner, recipe(options, steps), *layout, total_steps=steps, telemetry=telemetry
    )
    before = resume(options.checkpoint, model, optimizer)
    out = record.prepare(Path(options.out), worker.first, before)
    first_step = before * steps // options.epochs
    scheduler = go_on(optimizer, lr_factor(options.lr_schedule, options.warmup, steps), first_step)

    seconds = 0.0
    quiet = None if worker.first else True
    with tqdm(total=steps, initial=first_step, desc=options.method, disable=quiet) as bar:
        for epoch in range(before + 1, options.epochs + 1):
            mine = data.stream(
                split, options.batch_size, worker.rank, worker.size, options.seed, [epoch]
            )
            started, losses = time.perf_counter(), []
            for loss in fit(network, optimizer, mine):
                losses.append(loss)
                scheduler.step()
                bar.update()
            loss = torch.stack(losses).mean().item()
            seconds += time.perf_counter() - started
            done = record.Epoch(
                epoch=epoch,
                step=scheduler.last_epoch,
                lr=float(scheduler.get_last_lr()[0]),
                train_loss=worker.mean(loss),
                train_seconds=seconds,
                **traffic(optimizer, model, scheduler.last_epoch, worker),
                **quality(model, optimizer, split, worker),
            )
            bar.set_postfix_str(f"loss {done.train_loss:.3f}, accuracy {done.test_accuracy:.1%}")
            if worker.first:
                record.append(out, done)
            if options.checkpoint:
                checkpoint.save(options.checkpoint, model, optimizer, extra={"epoch": epoch})
            if not math.isfinite(done.train_loss):
                break
    if worker.first and before < options.epochs:
        result = record.result(
            done,
            options,
            size=worker.size,
            engine=worker.engine,
            parameters=sum(parameter.numel() for parameter in model.parameters()),
            test_images=len(split.test_x),
            seconds=time.perf_counter() - begun,
        )
        finish(out, result)


def resume(folder: str | None, model: nn.Module, optimizer: Any) -> int:
    """Load the latest state, if there is one on all workers; returns the epochs that it has seen.

    After a restart with another number of workers all start from the mean model.
    """
    if folder is None:
        return 0
    latest = checkpoint.latest(folder)
    steps = optimizer.transport.gather(torch.tensor([-1 if latest is None else latest]))
    if int(steps.min()) < 0:
        return 0
    return int(checkpoint.load(folder, model, optimizer)["epoch"])


def go_on(optimizer: Any, factor: Callable[[int], float], step: int) -> LRScheduler:
    """A schedule of the learning rate, ``step`` steps after its start."""
    for group in optimizer.param_groups:
        group["lr"] = group.pop("initial_lr", group["lr"])
    scheduler = LambdaLR(optimizer, factor)
    scheduler.last_epoch = step
    for group, base in zip(optimizer.param_groups, scheduler.base_lrs, strict=True):
        group["lr"] = base * factor(step)
    return scheduler


def finish(out: Path, result: dict[str, Any]) -> None:
    """Write the result and the figure, and print what a reader wants to know first."""
    record.write(out, result)
    report.draw(record.read_metrics(out), out / record.REPORT)
    print(report.summary(result))
    print(f"files           {out}: {', '.join(sorted(path.name for path in out.iterdir()))}")


if __name__ == "__main__":
    main()
