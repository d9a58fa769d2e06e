"""ResNet-50 and ViT on image folders, with any method or the plain baseline, under any launcher.

    torchrun --nnodes 2 --nproc-per-node 8 --node-rank $NODE --master-addr host1 \
        examples/imagenet.py /data/imagenet --replica-size node

The folder holds train/CLASS/IMAGE and val/CLASS/IMAGE. If it also has test/, the final model is
judged on that. The same command resumes. docs/recipes.md has the commands for horovodrun,
deepspeed, mpirun and Slurm, and a small folder to try them on.
"""

import argparse
import json
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from imagenet_data import held_out, training_batches
from imagenet_jobs import JOBS, DeepSpeed, Job
from imagenet_recipes import RECIPES, SHORT, Recipe
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_avg_fn, update_bn
from torch.utils.data import DataLoader
from torchvision.models import get_model

from consensus_opt import Method, checkpoint
from consensus_opt.integrations import from_json

EMA_EVERY = 32
QUICK = {"size": 32, "batch_size": 4, "epochs": 3, "jobs": 0}


def command_line() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description="Train ResNet-50 or a ViT on image folders.")
    add = parser.add_argument
    add("data", type=Path, help="folder with train/CLASS/ and val/CLASS/")
    add("--recipe", choices=RECIPES | SHORT, default="resnet50", help="hyperparameters (resnet50)")
    add("--engine", choices=JOBS, default="torch", help="what carries the messages (torch)")
    add("--deepspeed", type=Path, metavar="JSON", help="use DeepSpeed, and this file's method")
    add(
        "--method",
        choices=from_json.RECIPES,
        help="auto, unless --period is given",
    )
    add("--set", action="append", default=[], metavar="KEY=JSON", help="an argument of the method")
    add("--period", type=int, help="short for --set period=N; alone it selects local_sgd")
    add("--baseline", action="store_true", help="no method: average gradients in every step")
    add("--fp16-allreduce", action="store_true", help="the baseline sends its gradients in fp16")
    add("--powersgd", type=int, metavar="RANK", help="the baseline uses DDP's PowerSGD hook")
    add("--powersgd-start", type=int, metavar="N", help="steps in fp32 before it (a tenth of all)")
    add("--powersgd-bf16", action="store_true", help="PowerSGD sends all messages in bf16")
    add("--no-broadcast-buffers", action="store_true", help="DDP averages them only to evaluate")
    add("--replica-size", type=value, help="ranks that are one worker: node, or a number")
    per_step = "images of a rank in a step (128, or 16 in the short recipes)"
    add("--batch-size", type=int, default=128, help=per_step)
    add("--checkpoints", type=Path, default="runs/imagenet", help="also for records and model.pt")
    add("--jobs", type=int, default=8, help="processes that load a rank's images (8)")
    add("--model", help="another model of torchvision, or OWNER/NAME or a folder of Hugging Face")
    add("--size", type=int, help="side of all images, in place of the recipe's")
    add("--epochs", type=int, help="in place of the recipe's")
    add("--iterations", type=int, metavar="N", help="an epoch takes only the next N batches")
    add("--lr", type=float, help="in place of the recipe's, for the recipe's batch")
    add("--head-factor", type=float, help="the last layer's learning rate is this multiple (1)")
    add("--weight-decay", type=float, help="in place of the recipe's")
    add("--seed", type=int, default=0, help="of new weights, the batches and their crops (0)")
    add("--update-bn", action="store_true", help="recompute BatchNorm's statistics at the end")
    add("--stop-after", type=int, metavar="N", help="end this job after so many epochs")
    add("--quick", action="store_true", help=f"defaults for a try on CPUs: {QUICK}")
    add("--local_rank", help=argparse.SUPPRESS)  # the deepspeed launcher passes it
    return parser


def parse(parser: argparse.ArgumentParser | None = None) -> argparse.Namespace:
    """The options, with the recipe's defaults. Flags that conflict end the program."""
    parser = parser or command_line()
    given = parser.parse_args()
    if given.recipe in SHORT:
        parser.set_defaults(batch_size=16, jobs=0)
    if given.quick:
        parser.set_defaults(**QUICK)
    options = parser.parse_args()
    unread = options.method, options.set, options.period, options.replica_size
    if options.deepspeed and any(unread):
        parser.error('with --deepspeed, write the method and "replica_size" in the JSON')
    if options.fp16_allreduce and (not options.baseline or options.engine == "mpi"):
        parser.error("--fp16-allreduce is for --baseline, and MPI has no sum in fp16; leave it out")
    uses_ddp = options.baseline and options.engine == "torch" and not options.deepspeed
    if options.powersgd and (not uses_ddp or options.fp16_allreduce):
        parser.error("--powersgd is a hook of DDP; use it with --baseline alone, under torchrun")
    if options.powersgd_start is not None and (not options.powersgd or options.powersgd_start < 2):
        parser.error(
            f"--powersgd-start {options.powersgd_start} needs --powersgd RANK, and has to be at "
            "least 2; write for example --powersgd 4 --powersgd-start 2"
        )
    if options.powersgd_bf16 and not options.powersgd:
        parser.error("--powersgd-bf16 needs --powersgd RANK; add for example --powersgd 4")
    if options.iterations is not None and options.iterations < 1:
        parser.error(f"--iterations is {options.iterations}; write 1 or more, or leave it out")
    try:
        options.method = None if options.baseline or options.deepspeed else method_of(options)
    except ValueError as error:
        parser.error(f"{error} (on this command line: --set KEY=VALUE)")
    return options


def value(text: str) -> Any:
    """A value in JSON; a word needs no quotes."""
    try:
        return json.loads(text)
    except ValueError:
        return text


def method_of(options: argparse.Namespace) -> Method:
    """The method of the command line, whose keys are those of DeepSpeed's "consensus" block."""
    given = {key: value(text) for key, _, text in (each.partition("=") for each in options.set)}
    settings = {"method": options.method or ("local_sgd" if options.period else "auto")}
    if options.period or settings["method"] == "local_sgd":
        settings["period"] = options.period or 4
    return from_json.method_from_json(settings | given)


def choose(options: argparse.Namespace) -> Recipe:
    """The recipe, with what the command line changes."""
    recipe = (RECIPES | SHORT)[options.recipe]
    if options.epochs:  # all phases keep their share of training
        scale = options.epochs / recipe.epochs
        drop = recipe.drop_every * scale
        recipe = replace(
            recipe, epochs=options.epochs, warmup=recipe.warmup * scale, drop_every=drop
        )
    if options.size:
        recipe = replace(recipe, sizes=(options.size,) * 3)
    given = {key: getattr(options, key) for key in ("model", "lr", "head_factor", "weight_decay")}
    return replace(recipe, **{key: each for key, each in given.items() if each is not None})


def build(recipe: Recipe, classes: int, quick: bool) -> nn.Module:
    """A new model of torchvision, or a pretrained one if its name has a slash."""
    if "/" in recipe.model:
        from imagenet_pretrained import pretrained

        return pretrained(recipe.model, classes, recipe.zero_head)
    more = {"image_size": recipe.sizes[0]} if recipe.model.startswith("vit") else {}
    if quick and recipe.model.startswith("resnet"):  # tiny batches make it diverge
        more["zero_init_residual"] = True
    return get_model(recipe.model, num_classes=classes, **more)


@torch.no_grad()
def validate(model: nn.Module, shard: DataLoader[Any], job: Job) -> str:
    """Accuracy and loss on the whole validation set, of which each rank takes a shard."""
    model.eval()
    sums, dtype = torch.zeros(3, device=job.device), next(model.parameters()).dtype
    for images, labels in shard:
        outputs, labels = model(images.to(job.device, dtype)).float(), labels.to(job.device)
        sums[0] += (outputs.argmax(1) == labels).sum()
        sums[1] += nn.functional.cross_entropy(outputs, labels, reduction="sum")
        sums[2] += len(labels)
    right, loss, count = job.sum(sums).tolist()
    return f"{right / count:.2%} (loss {loss / count:.3f})"


def evaluate(
    job: Job, ema: AveragedModel | None, batches: dict[str, DataLoader[Any]], found: list[str]
) -> None:
    """Validate and export the models, which now hold the mean of all workers on all ranks.

    If `batches` has "train", BatchNorm's statistics are recomputed first. If it has "test", the
    model is tested too. The results are appended to `found`.
    """
    model = job.whole_model()
    models = {"model": model}
    if ema:
        models["ema"] = ema.module
    titles = {"model": "mean model" if job.consensus else "model", "ema": "its EMA"}
    for name, each in models.items():
        if "train" in batches:
            update_bn(batches["train"], each, job.device)
        result = validate(each, batches["val"], job)
        found.append(f"{titles[name]} {result}")
        if job.rank == 0:
            checkpoint.write(job.folder / f"{name}.pt", each.state_dict())
    if "test" in batches:
        result = validate(model, batches["test"], job)
        found.append(f"test {result}")


def times(started: float, trained: float, forward: float) -> str:
    """Describe an epoch that has just been saved, given when its training started and ended."""
    training = f"{trained - started:.2f} s (forward passes {forward:.2f} s of CPU)"
    return f"{training}, then {time.perf_counter() - trained:.2f} s to evaluate and save"


def connect(options: argparse.Namespace, recipe: Recipe) -> Job:
    """This rank of the job, under the engine of the command line."""
    folder = options.checkpoints
    folder.mkdir(parents=True, exist_ok=True)
    if options.deepspeed:
        job = DeepSpeed(folder, options.deepspeed, options.batch_size, options.baseline)
        if options.recipe in SHORT and job.device.type == "cpu":
            job.config.pop("torch_autocast", None)  # bf16 is very slow on many CPUs
    else:
        job = JOBS[options.engine](folder, options.replica_size, recipe.clip)
    job.fp16_allreduce = options.fp16_allreduce
    job.powersgd = options.powersgd
    job.powersgd_start = options.powersgd_start
    job.powersgd_bf16 = options.powersgd_bf16
    job.broadcast_buffers = not options.no_broadcast_buffers
    return job


def main() -> None:
    options = parse()
    recipe = choose(options)
    job = connect(options, recipe)
    train = training_batches(recipe, options, job.rank, job.size)
    batches = {"val": held_out("val", recipe, options, job.rank, job.size)}
    lr = recipe.peak_lr(job.size * options.batch_size)
    steps = recipe.epochs * len(train)

    torch.manual_seed(options.seed)  # the same model on all ranks
    model = build(recipe, len(train.dataset.classes), options.quick)
    model.to(job.device, memory_format=torch.channels_last)
    ema = None
    if recipe.ema:  # as long a window as torchvision's: 1/25.6 of training
        decay = max(0.0, 1 - 25.6 * EMA_EVERY / steps)
        ema = AveragedModel(model, avg_fn=get_ema_avg_fn(decay), use_buffers=True)
    job.prepare(model, recipe.make_optimizer(model, lr), options.method, steps)
    if ema and job.consensus:
        job.consensus.models.append(ema)  # averaged() then gives the EMA of the mean model

    saved = job.load()
    if saved and ema:
        ema.load_state_dict(saved["ema"])
    if saved and job.rank == 0:
        print(f"resuming after epoch {saved['epoch']}", flush=True)

    criterion = recipe.criterion()
    for epoch in range(saved.get("epoch", 0), recipe.epochs)[: options.stop_after]:
        started = time.perf_counter()
        forward = 0.0
        draw = options.seed * recipe.epochs + epoch  # a resumed job draws the same batches
        torch.manual_seed(draw * job.size + job.rank)
        train.sampler.set_epoch(epoch if options.iterations else draw)
        model.train()
        for number, (images, labels) in enumerate(train):
            scheduled = lr * recipe.lr_factor(epoch + number / len(train))
            for group in job.optimizer.param_groups:
                group["lr"] = scheduled * group.get("lr_scale", 1)
            images = images.to(job.device, memory_format=torch.channels_last, non_blocking=True)
            before = time.thread_time()  # on a shared CPU, this shows how fast the core is now
            loss = job.loss(images, labels.to(job.device, non_blocking=True), criterion)
            forward += time.thread_time() - before
            job.step(loss)
            if ema and number % EMA_EVERY == 0:
                if epoch < recipe.warmup:
                    ema.n_averaged.zero_()  # copies the weights
                ema.update_parameters(job.whole_model())
        found = [f"epoch {epoch + 1}: loss {loss.item():.3f}"]
        trained = time.perf_counter()

        if epoch + 1 == recipe.epochs and options.update_bn:
            batches["train"] = train
        if epoch + 1 == recipe.epochs and (options.data / "test").exists():
            batches["test"] = held_out("test", recipe, options, job.rank, job.size)
        extra = {"epoch": epoch + 1, "ema": ema.state_dict() if ema else None}
        job.evaluate_and_save(partial(evaluate, job, ema, batches, found), extra)
        if job.rank == 0:
            print(", ".join([*found, times(started, trained, forward)]), flush=True)
    job.sum(torch.zeros(1, device=job.device))  # no rank leaves while another one saves


if __name__ == "__main__":
    main()
