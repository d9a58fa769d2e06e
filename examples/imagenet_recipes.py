"""Hyperparameters for ImageNet and for short runs, and how they change with the batch size."""

from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
from torch import nn
from torch.optim import SGD, AdamW, Optimizer


def sgd(groups: list[dict], **options: float) -> Optimizer:
    return SGD(groups, momentum=0.9, **options)


def fused_adamw(groups: list[dict], **options: float) -> Optimizer:
    return AdamW(groups, fused=True, **options)


def lamb(groups: list[dict], **options: float) -> Optimizer:
    from timm.optim import Lamb  # pip install timm

    return Lamb(groups, **options)


@dataclass(frozen=True)
class Recipe:
    """One training.

    Attributes:
        source: Where its numbers stand.
        accuracy: What it reaches with averaged gradients, in percent (top 1); None if unpublished.
        batch: Images in a step of all workers together, for which `lr` was chosen.
        warmup: Epochs in which the learning rate rises.
        drop_every: Epochs after which the learning rate falls to a tenth; 0 for half a cosine.
        decay_all: Whether weight decay is for biases and normalisation too.
        sizes: Side of the training crop, of the resized test image, and of its crop.
        augment: "randaugment", "trivial" or "".
        binary: Binary cross-entropy for each class, in place of softmax.
        ema: Whether an exponential moving average of the weights is kept.
        random_crop: Whether training sees a random part of each image, or all of it.
        zero_head: Whether a pretrained model's new head starts at zero. A random one sends large
            gradients into the pretrained layers, and the damage differs from seed to seed.
        head_factor: The learning rate of the last layer, as a multiple of `lr`.
    """

    source: str
    accuracy: float | None
    model: str
    epochs: int
    batch: int
    lr: float
    weight_decay: float
    optimizer: Callable[..., Optimizer] = sgd
    warmup: float = 5
    drop_every: int = 0
    decay_all: bool = False
    sizes: tuple[int, int, int] = (224, 256, 224)
    augment: str = ""
    erase: float = 0.0
    mixup: float = 0.0
    cutmix: float = 0.0
    smoothing: float = 0.0
    binary: bool = False
    clip: float = 0.0
    ema: bool = False
    random_crop: bool = True
    zero_head: bool = False
    head_factor: float = 1.0

    def peak_lr(self, batch: int) -> float:
        """Highest learning rate for `batch` images in a step of all workers together.

        SGD: linear in the batch (Goyal et al. 2017, up to 8192 images). Adam and its kin: its
        square root, as in timm.
        """
        ratio = batch / self.batch
        return self.lr * (ratio if self.optimizer is sgd else ratio**0.5)

    def lr_factor(self, epoch: float) -> float:
        """Learning rate at a time of training, as a part of the highest."""
        if epoch < self.warmup:
            return max(epoch / self.warmup, 0.01)
        if self.drop_every:
            return 0.1 ** (epoch // self.drop_every)
        done = (epoch - self.warmup) / (self.epochs - self.warmup)
        return float(1 + torch.cos(torch.tensor(torch.pi * done))) / 2

    def criterion(self) -> nn.Module:
        if self.binary:
            return nn.BCEWithLogitsLoss()
        return nn.CrossEntropyLoss(label_smoothing=self.smoothing)

    def make_optimizer(self, model: nn.Module, lr: float) -> Optimizer:
        """The optimizer; a group's "lr_scale" multiplies the learning rate of the schedule."""
        parameters = list(model.parameters())
        if self.head_factor == 1:
            groups = self._groups(parameters)
        else:
            layers = [each for each in model.modules() if isinstance(each, nn.Linear | nn.Conv2d)]
            head = layers[-1]
            in_head = set(head.parameters())
            groups = self._groups([p for p in parameters if p not in in_head])
            groups += self._groups(list(head.parameters()), lr_scale=self.head_factor)
        return self.optimizer(groups, lr=lr, weight_decay=self.weight_decay)

    def _groups(self, parameters: list[nn.Parameter], **settings: float) -> list[dict]:
        """Parameter groups. Biases and normalisation get weight decay only with `decay_all`."""
        decay = [p for p in parameters if self.decay_all or p.ndim > 1]
        rest = [p for p in parameters if not self.decay_all and p.ndim <= 1]
        groups = [{"params": decay}, {"params": rest, "weight_decay": 0.0}]
        return [group | settings for group in groups if group["params"]]


TORCHVISION = "torchvision, references/classification/README.md"
RECIPES = {
    "resnet50": Recipe(
        source=f"{TORCHVISION}, ResNet; warm-up by Goyal et al. 2017",
        accuracy=76.1,
        model="resnet50",
        epochs=90,
        batch=256,
        lr=0.1,
        weight_decay=1e-4,
        drop_every=30,
        decay_all=True,
    ),
    "resnet50_long": Recipe(
        source="PyTorch blog, How to Train State-Of-The-Art Models Using TorchVision's Latest "
        "Primitives; without its repeated augmentation",
        accuracy=80.9,
        model="resnet50",
        epochs=600,
        batch=1024,
        lr=0.5,
        weight_decay=2e-5,
        sizes=(176, 232, 224),
        augment="trivial",
        erase=0.1,
        mixup=0.2,
        cutmix=1.0,
        smoothing=0.1,
        ema=True,
    ),
    "resnet50_timm": Recipe(
        source="Wightman et al. 2021, ResNet strikes back, procedure A3",
        accuracy=78.1,
        model="resnet50",
        epochs=100,
        batch=2048,
        lr=8e-3,
        weight_decay=0.02,
        optimizer=lamb,
        sizes=(160, 236, 224),
        augment="randaugment",
        mixup=0.1,
        cutmix=1.0,
        binary=True,
    ),
    "vit_b_16": Recipe(
        source=f"{TORCHVISION}, vit_b_16; without its repeated augmentation",
        accuracy=81.1,
        model="vit_b_16",
        epochs=300,
        batch=4096,
        lr=3e-3,
        weight_decay=0.3,
        optimizer=AdamW,
        warmup=30,
        decay_all=True,
        augment="randaugment",
        mixup=0.2,
        cutmix=1.0,
        smoothing=0.11,
        clip=1.0,
        ema=True,
    ),
}
_RESNET_SHORT = Recipe(
    source="docs/recipes.md",
    accuracy=None,
    model="timm/resnet50.tv_in1k",
    epochs=3,
    batch=64,
    lr=0.01,
    weight_decay=1e-4,
    warmup=0.3,
    sizes=(32, 32, 32),
    random_crop=False,
)
_RESNET_FINETUNE = replace(
    _RESNET_SHORT,
    source="our own trials of the learning rate on Fashion-MNIST",
    epochs=4,
    warmup=0.6,
    sizes=(64, 64, 64),
    smoothing=0.1,
    zero_head=True,
)
SHORT = {  # these fine-tune pretrained weights, in minutes on a CPU
    "resnet50_short": _RESNET_SHORT,
    "vit_short": replace(
        _RESNET_SHORT,
        model="facebook/dinov2-small",
        batch=32,
        lr=5e-5,
        weight_decay=0.05,
        optimizer=AdamW,
        sizes=(42, 42, 42),
        clip=1.0,
    ),
    "resnet50_finetune": _RESNET_FINETUNE,
    "vit_b_finetune": replace(
        _RESNET_FINETUNE,
        model="google/vit-base-patch16-224",
        lr=2e-4,
        weight_decay=0.05,
        optimizer=fused_adamw,
        warmup=0.4,
        sizes=(48, 48, 48),
        clip=1.0,
    ),
}
