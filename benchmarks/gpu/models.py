"""ResNet-50, ViT-B and GPTs, each with the optimizer and the batch that one GPU usually has."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer

HEAD = 64
"""The width of an attention head."""
Batch = tuple[Tensor, Tensor]


class Block(nn.Module):
    """A transformer layer that normalizes before its attention and before its perceptron."""

    def __init__(self, width: int, is_causal: bool) -> None:
        super().__init__()
        self.is_causal = is_causal
        self.attend = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.merge = nn.Linear(width, width)
        self.perceptron = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        heads = [
            each.unflatten(2, (-1, HEAD)).transpose(1, 2) for each in self.attend(x).chunk(3, 2)
        ]
        attended = F.scaled_dot_product_attention(*heads, is_causal=self.is_causal)
        x = x + self.merge(attended.transpose(1, 2).flatten(2))
        return x + self.perceptron(x)


def _layers(width: int, depth: int, is_causal: bool) -> nn.Sequential:
    blocks = [Block(width, is_causal) for _ in range(depth)]
    for block in blocks:
        for first, last in (block.attend[1], block.merge), block.perceptron[1::2]:
            nn.init.normal_(first.weight, std=0.02)
            nn.init.normal_(last.weight, std=0.02 / (2 * depth) ** 0.5)
            nn.init.zeros_(first.bias)
            nn.init.zeros_(last.bias)
    return nn.Sequential(*blocks, nn.LayerNorm(width))


class GPT(nn.Module):
    """The architecture of GPT-2. If it `is_tied`, one matrix embeds the words and predicts them."""

    def __init__(self, width: int, depth: int, words: int, context: int, is_tied: bool) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(words, width), nn.Embedding(context, width)
        self.layers = _layers(width, depth, is_causal=True)
        self.head = nn.Linear(width, words, bias=False)
        for each in self.words, self.places, self.head:
            nn.init.normal_(each.weight, std=0.02)
        if is_tied:
            self.head.weight = self.words.weight

    def forward(self, tokens: Tensor) -> Tensor:
        places = torch.arange(tokens.shape[1], device=tokens.device).expand_as(tokens)
        return self.head(self.layers(self.words(tokens) + self.places(places)))


class ViT(nn.Module):
    """A vision transformer with a class token, for patches of 16 x 16 pixels."""

    def __init__(self, width: int, depth: int, side: int) -> None:
        super().__init__()
        self.patches = nn.Conv2d(3, width, 16, 16)
        self.places = nn.Parameter(0.02 * torch.randn(1, (side // 16) ** 2 + 1, width))
        self.layers = _layers(width, depth, is_causal=False)
        self.head = nn.Linear(width, 1000)

    def forward(self, images: Tensor) -> Tensor:
        tokens = F.pad(self.patches(images).flatten(2).mT, (0, 0, 1, 0)) + self.places
        return self.head(self.layers(tokens)[:, 0])


def _convolution(inputs: int, outputs: int, side: int, stride: int = 1) -> nn.Sequential:
    convolution = nn.Conv2d(inputs, outputs, side, stride, side // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))


class Bottleneck(nn.Module):
    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        self.narrow = _convolution(inputs, width, 1)
        self.mix = _convolution(width, width, 3, stride)
        self.widen = _convolution(width, 4 * width, 1)
        is_same = inputs == 4 * width
        self.shortcut = nn.Identity() if is_same else _convolution(inputs, 4 * width, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return self.widen(self.mix(self.narrow(x).relu_()).relu_()).add_(self.shortcut(x)).relu_()


def resnet(depths: tuple[int, ...]) -> nn.Module:
    """Return a ResNet with so many bottlenecks in each stage, and with its channels last."""
    layers = [_convolution(3, 64, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)]
    channels = 64
    for stage, depth in enumerate(depths):
        for number in range(depth):
            layers.append(Bottleneck(channels, 64 << stage, 2 if stage and not number else 1))
            channels = 256 << stage
    layers += [nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 1000)]
    return nn.Sequential(*layers).to(memory_format=torch.channels_last)


def _images(count: int, side: int) -> Batch:
    return torch.randn(count, side, side, 3).permute(0, 3, 1, 2), torch.randint(1000, (count,))


def _tokens(count: int, context: int, words: int) -> Batch:
    inputs, targets = torch.randint(words, (2, count, context))
    return inputs, targets


class Task(NamedTuple):
    """A model with random data, which is timed in `steps` steps after `warm_up` others."""

    model: Callable[[], nn.Module]
    optimizer: Callable[..., Optimizer]
    batch: Callable[[], Batch]
    warm_up: int = 20
    steps: int = 32


_SGD = partial(SGD, lr=0.01, momentum=0.9, weight_decay=1e-4)
_ADAMW = partial(AdamW, lr=1e-4, betas=(0.9, 0.95), fused=True)
_WORDS = 50304
TASKS = {
    "ResNet-50": Task(partial(resnet, (3, 4, 6, 3)), _SGD, partial(_images, 128, 224)),
    "ViT-B": Task(partial(ViT, 768, 12, 224), _ADAMW, partial(_images, 128, 224)),
    "GPT-2": Task(
        partial(GPT, 768, 12, _WORDS, 1024, True), _ADAMW, partial(_tokens, 16, 1024, _WORDS)
    ),
    "GPT-1.3B": Task(
        partial(GPT, 2048, 24, _WORDS, 2048, True), _ADAMW, partial(_tokens, 8, 2048, _WORDS), 8, 6
    ),
}
SMALL_TASKS = {
    "ResNet-50": Task(partial(resnet, (1,)), _SGD, partial(_images, 2, 16), 5, 2),
    "ViT-B": Task(partial(ViT, 64, 1, 32), _ADAMW, partial(_images, 2, 32), 5, 2),
    "GPT-2": Task(partial(GPT, 128, 1, 256, 8, True), _ADAMW, partial(_tokens, 2, 8, 256), 5, 2),
}
"""They stand in on a CPU, which only tries the program."""


def loss_of(model: Callable[[Tensor], Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross entropy; a GPU computes it under autocast to bf16."""
    with torch.autocast(inputs.device.type, torch.bfloat16, enabled=inputs.is_cuda):
        return F.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())
