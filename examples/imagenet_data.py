"""The data loaders of `imagenet.py`, with the augmentation of its recipes."""

import argparse
from collections.abc import Iterator
from itertools import count, islice
from typing import Any

import torch
from imagenet_recipes import Recipe
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Subset, default_collate
from torchvision.datasets import ImageFolder
from torchvision.transforms import v2

PIXELS = [
    v2.ToImage(),
    v2.ToDtype(torch.float32, scale=True),
    v2.Normalize((0.485, 0.456, 0.406), (0.229, 0.224, 0.225)),
]


def training_batches(
    recipe: Recipe, options: argparse.Namespace, rank: int, ranks: int
) -> DataLoader[Any]:
    """This rank's batches of the folder train/."""
    crop = recipe.sizes[0]
    augment = {"randaugment": [v2.RandAugment()], "trivial": [v2.TrivialAugmentWide()], "": []}
    cut = v2.RandomResizedCrop(crop) if recipe.random_crop else v2.Resize((crop, crop))
    flip = [cut, v2.RandomHorizontalFlip(), *augment[recipe.augment]]
    erase = v2.RandomErasing(recipe.erase)
    images = ImageFolder(options.data / "train", v2.Compose([*flip, *PIXELS, erase]))
    classes = len(images.classes)
    mix = [v2.MixUp(alpha=recipe.mixup, num_classes=classes)] if recipe.mixup else []
    mix += [v2.CutMix(alpha=recipe.cutmix, num_classes=classes)] if recipe.cutmix else []
    sampler = DistributedSampler(images, ranks, rank, drop_last=True)
    if options.iterations:
        sampler = ShortEpochs(sampler, options.iterations * options.batch_size, options.seed)
    return _loader(
        images,
        options,
        sampler=sampler,
        drop_last=True,
        collate_fn=Mixed(mix) if mix else None,
    )


def held_out(
    split: str, recipe: Recipe, options: argparse.Namespace, rank: int, ranks: int
) -> DataLoader[Any]:
    """This rank's shard of the folder val/ or test/."""
    _, resize, crop = recipe.sizes
    steps = v2.Compose([v2.Resize(resize), v2.CenterCrop(crop), *PIXELS])
    images = ImageFolder(options.data / split, steps)
    return _loader(Subset(images, range(rank, len(images), ranks)), options)


def _loader(images: Dataset[Any], options: argparse.Namespace, **more: Any) -> DataLoader[Any]:
    pin = torch.cuda.is_available()
    return DataLoader(images, options.batch_size, num_workers=options.jobs, pin_memory=pin, **more)


class ShortEpochs:
    """Gives each epoch the next `length` samples. None is repeated before all have been seen."""

    def __init__(self, sampler: DistributedSampler, length: int, seed: int) -> None:
        self.sampler = sampler
        self.length = length
        self.seed = seed
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return self.length

    def __iter__(self) -> Iterator[int]:
        passes, start = divmod(self.epoch * self.length, len(self.sampler))
        return islice(self._passes(first=passes), start, start + self.length)

    def _passes(self, first: int) -> Iterator[int]:
        for number in count(first):
            self.sampler.set_epoch(self.seed * 2**16 + number)
            yield from self.sampler


class Mixed:
    """Collates samples into a batch, and mixes its images."""

    def __init__(self, transforms: list[v2.Transform]) -> None:
        self.transform = v2.RandomChoice(transforms)

    def __call__(self, samples: list[Any]) -> Any:
        return self.transform(default_collate(samples))
