"""ResNet-50 and ViT on ImageNet, by published recipes, on workers that take local steps.

    torchrun --nproc-per-node 8 examples/imagenet.py /data/imagenet --recipe resnet50

The folder holds train/CLASS/IMAGE and val/CLASS/IMAGE. `imagenet_recipes.py` has the recipes. To
try it on a laptop:

    python examples/image_folders.py /tmp/images
    torchrun --nproc-per-node 2 examples/imagenet.py /tmp/images --model resnet18 --size 32 \
        --batch-size 32 --epochs 5
"""

from __future__ import annotations

import argparse
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from imagenet_recipes import RECIPES, Recipe
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, DistributedSampler, Subset, default_collate
from torchvision.datasets import ImageFolder
from torchvision.models import get_model
from torchvision.transforms import v2

from consensus_opt import ConsensusOptimizer, checkpoint, dppf, local_sgd, streaming
from consensus_opt.integrations.environment import init_process_group, place

METHODS = {"streaming": streaming, "dppf": dppf, "local_sgd": local_sgd}
EMA_EVERY = 32


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("data", type=Path, help="folder with train/CLASS/ and val/CLASS/")
    parser.add_argument("--recipe", choices=RECIPES, default="resnet50", help="hyperparameters")
    parser.add_argument("--method", choices=METHODS, default="local_sgd", help="how to average")
    parser.add_argument(
        "--period", type=int, help="steps between averages: 2 for streaming, else 4"
    )
    parser.add_argument("--replica-size", type=int, help="ranks that are one worker, say 8 GPUs")
    parser.add_argument("--batch-size", type=int, default=128, help="images of a rank in a step")
    parser.add_argument("--checkpoints", default="runs/imagenet", help="saved to, resumed from")
    parser.add_argument("--jobs", type=int, default=8, help="processes that load a worker's images")
    parser.add_argument("--model", help="another model of torchvision")
    parser.add_argument("--size", type=int, help="side of all images, in place of the recipe's")
    parser.add_argument("--epochs", type=int, help="in place of the recipe's")
    options = parser.parse_args()
    if options.period is None:
        options.period = 2 if options.method == "streaming" else 4
    return options


def choose(options: argparse.Namespace) -> Recipe:
    """The recipe, with what the command line changes."""
    recipe = RECIPES[options.recipe]
    if options.epochs:  # all phases keep their share of training
        scale = options.epochs / recipe.epochs
        drop = recipe.drop_every * scale
        recipe = replace(
            recipe, epochs=options.epochs, warmup=recipe.warmup * scale, drop_every=drop
        )
    if options.size:
        recipe = replace(recipe, sizes=(options.size,) * 3)
    return replace(recipe, model=options.model or recipe.model)


def connect() -> tuple[torch.device, int, int]:
    """Find the other workers, whatever the launcher; returns device, rank and their number."""
    gpus, here = torch.cuda.device_count(), place()
    if here and not dist.is_initialized():
        init_process_group("nccl" if gpus else "gloo")
    rank, workers = (here.rank, here.size) if here else (0, 1)
    device = torch.device("cuda", rank % gpus) if gpus else torch.device("cpu")
    if gpus:
        torch.cuda.set_device(device)
    return device, rank, workers


def load(
    recipe: Recipe, options: argparse.Namespace, rank: int, workers: int
) -> tuple[DataLoader[Any], DataLoader[Any], int]:
    """This worker's training batches, its share of the test images, and the number of classes."""
    crop, resize, test_crop = recipe.sizes
    augment = {"randaugment": [v2.RandAugment()], "trivial": [v2.TrivialAugmentWide()], "": []}
    pixels = [v2.ToImage(), v2.ToDtype(torch.float32, scale=True)]
    pixels += [v2.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))]
    flip = [v2.RandomResizedCrop(crop), v2.RandomHorizontalFlip(), *augment[recipe.augment]]
    erase = v2.RandomErasing(recipe.erase)
    train = ImageFolder(options.data / "train", v2.Compose([*flip, *pixels, erase]))
    test = ImageFolder(
        options.data / "val", v2.Compose([v2.Resize(resize), v2.CenterCrop(test_crop), *pixels])
    )
    classes = len(train.classes)
    mix = [v2.MixUp(alpha=recipe.mixup, num_classes=classes)] if recipe.mixup else []
    mix += [v2.CutMix(alpha=recipe.cutmix, num_classes=classes)] if recipe.cutmix else []
    common = {
        "batch_size": options.batch_size,
        "num_workers": options.jobs,
        "pin_memory": torch.cuda.is_available(),
        "persistent_workers": options.jobs > 0,
    }
    batches = DataLoader(
        train,
        sampler=DistributedSampler(train, workers, rank, drop_last=True),
        drop_last=True,
        collate_fn=Mixed(mix) if mix else None,
        **common,
    )
    return batches, DataLoader(Subset(test, range(rank, len(test), workers)), **common), classes


class Mixed:
    """Makes a batch of samples, and mixes its images."""

    def __init__(self, transforms: list[v2.Transform]) -> None:
        self.transform = v2.RandomChoice(transforms)

    def __call__(self, samples: list[Any]) -> Any:
        return self.transform(default_collate(samples))


def loss_function(recipe: Recipe) -> nn.Module:
    if recipe.binary:
        return nn.BCEWithLogitsLoss()
    return nn.CrossEntropyLoss(label_smoothing=recipe.smoothing)


@torch.no_grad()
def accuracy(model: nn.Module, share: DataLoader[Any], optimizer: Any, device: Any) -> float:
    """Part of all test images that the model labels correctly; each worker tests its share."""
    model.eval()
    right = torch.zeros(2)
    for images, labels in share:
        outputs = model(images.to(device, memory_format=torch.channels_last))
        right += torch.tensor([(outputs.argmax(1).cpu() == labels).sum(), len(labels)])
    return optimizer.mean_of(right[0]) / optimizer.mean_of(right[1])


def main() -> None:
    options = parse()
    recipe = choose(options)
    device, rank, workers = connect()
    train, share, classes = load(recipe, options, rank, workers)
    lr, steps = recipe.peak_lr(workers * options.batch_size), recipe.epochs * len(train)

    size = {"image_size": recipe.sizes[0]} if recipe.model.startswith("vit") else {}
    model = get_model(recipe.model, num_classes=classes, **size)
    model = model.to(device, memory_format=torch.channels_last)
    trained = DistributedDataParallel(model) if options.replica_size else model
    optimizer = ConsensusOptimizer(
        recipe.make_optimizer(model, lr),
        METHODS[options.method](options.period),
        model=trained,
        replica_size=options.replica_size,
        total_steps=steps,
    )
    loss_of = loss_function(recipe)
    # As long a memory as torchvision's: 1/25.6 of training, for any number of workers.
    decay = max(0.0, 1 - 25.6 * EMA_EVERY / steps)
    ema = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(decay), use_buffers=True)
    if recipe.ema:
        optimizer.models.append(ema)  # averaged() has the average of the mean model then
    half = torch.bfloat16 if device.type == "cpu" else torch.float16
    scaler = torch.amp.GradScaler(device.type, enabled=half is torch.float16)

    begin = 0
    with suppress(FileNotFoundError):  # there is no checkpoint yet
        extra = checkpoint.load(options.checkpoints, model, optimizer)
        begin = extra["epoch"]
        ema.load_state_dict(extra["ema"])
        scaler.load_state_dict(extra["scaler"])

    for epoch in range(begin, recipe.epochs):
        started = time.perf_counter()
        train.sampler.set_epoch(epoch)
        model.train()
        for number, (images, labels) in enumerate(train):
            now = lr * recipe.lr_factor(epoch + number / len(train))
            for group in optimizer.param_groups:
                group["lr"] = now
            images = images.to(device, memory_format=torch.channels_last, non_blocking=True)
            labels = labels.to(device, non_blocking=True)
            with torch.autocast(device.type, half):
                loss = loss_of(trained(images), labels)
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            if recipe.clip:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), recipe.clip)
            scaler.step(optimizer)
            scaler.update()
            if recipe.ema and number % EMA_EVERY == 0:
                if epoch < recipe.warmup:
                    ema.n_averaged.zero_()  # copies the weights
                ema.update_parameters(model)
        seconds = time.perf_counter() - started

        with optimizer.averaged():  # the mean of all workers, on all of them
            found = {"mean model": accuracy(model, share, optimizer, device)}
            if recipe.ema:
                found["its EMA"] = accuracy(ema, share, optimizer, device)
        extra = {"epoch": epoch + 1, "ema": ema.state_dict(), "scaler": scaler.state_dict()}
        checkpoint.save(options.checkpoints, model, optimizer, extra)
        if rank == 0:
            tested = ", ".join(f"{name} {value:.1%}" for name, value in found.items())
            print(f"epoch {epoch + 1}: loss {loss.item():.3f}, {tested}, {seconds:.1f} s")
    if recipe.ema:
        checkpoint.save_mean(Path(options.checkpoints, "ema.pt"), ema.module, optimizer)


if __name__ == "__main__":
    main()
