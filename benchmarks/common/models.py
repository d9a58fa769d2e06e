"""Models small enough to train in several processes on a laptop.

Three of them (`mlp`, `cnn`, `vit`) have no buffers. `resnet20` can have
BatchNorm, whose running statistics each worker gathers alone and which therefore shows what happens
to buffers, or GroupNorm, which has none.
"""

import torch
from torch import Tensor, nn
from torch.nn.functional import pad, relu

from benchmarks.common.data import Split

MODELS = ("mlp", "cnn", "resnet20", "vit")
NORMS = ("batch", "group")


def build(name: str, split: Split, norm: str = "batch") -> nn.Module:
    """A fresh model for the images of `split`: (N, channels, height, width) to (N, classes).

    Args:
        name: one of `MODELS`.
        split: gives the shape of an image and the number of classes.
        norm: "batch" or "group", used by resnet20.

    Raises:
        ValueError: an unknown name or norm.
    """
    if norm not in NORMS:
        raise ValueError(f"norm {norm!r} is unknown; write one of {', '.join(NORMS)}")
    channels, side, _ = split.train_x.shape[1:]
    if name == "mlp":
        return mlp(channels * side**2, split.classes)
    if name == "cnn":
        return cnn(channels, side, split.classes)
    if name == "resnet20":
        return ResNet20(channels, split.classes, norm)
    if name == "vit":
        return ViT(channels, side, split.classes)
    raise ValueError(f"model {name!r} is unknown; write one of {', '.join(MODELS)}")


def mlp(inputs: int, classes: int, hidden: int = 64) -> nn.Module:
    """Two hidden layers: 8,970 parameters on 8x8 digits."""
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(inputs, hidden),
        nn.ReLU(),
        nn.Linear(hidden, hidden),
        nn.ReLU(),
        nn.Linear(hidden, classes),
    )


def cnn(channels: int, side: int, classes: int) -> nn.Module:
    """Three 3x3 convolutions (16, 32, 32 channels; strides 1, 2, 2) and a linear layer."""
    layers: list[nn.Module] = []
    for outputs, stride in ((16, 1), (32, 2), (32, 2)):
        layers += [nn.Conv2d(channels, outputs, 3, stride, padding=1), nn.ReLU()]
        channels, side = outputs, -(-side // stride)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(channels * side**2, classes))


class ResNet20(nn.Module):
    """The CIFAR residual network with 20 layers (He et al., arXiv 1512.03385, section 4.2).

    Where a block halves the image, its shortcut takes every second pixel and adds empty channels,
    as in the paper, so that shortcuts have no parameters.
    """

    def __init__(self, channels: int, classes: int, norm: str) -> None:
        super().__init__()
        self.stem = nn.Sequential(_conv(channels, 16, 1), _norm(16, norm), nn.ReLU())
        widths = [16] * 3 + [32] * 3 + [64] * 3
        self.blocks = nn.Sequential(
            *(_Block(a, b, norm) for a, b in zip([16, *widths], widths, strict=False))
        )
        self.head = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, classes))

    def forward(self, images: Tensor) -> Tensor:
        """Logits (N, classes) of images (N, channels, height, width)."""
        outputs: Tensor = self.head(self.blocks(self.stem(images)))
        return outputs


def resnet8(channels: int = 1, width: int = 16) -> nn.Module:
    """Three residual blocks with BatchNorm, for ten classes: 75,002 parameters on grey images."""
    stem = (_conv(channels, width, 1), nn.BatchNorm2d(width), nn.ReLU())
    blocks = (_Block(a * width, b * width, "batch") for a, b in ((1, 1), (1, 2), (2, 4)))
    pool = (nn.AdaptiveAvgPool2d(1), nn.Flatten())
    return nn.Sequential(*stem, *blocks, *pool, nn.Linear(4 * width, 10))


class GPT(nn.Module):
    """A causal transformer for the 128 characters of ASCII."""

    def __init__(self, context: int, width: int = 64, depth: int = 2) -> None:
        super().__init__()
        self.characters = nn.Embedding(128, width)
        self.places = nn.Parameter(0.1 * torch.randn(context, width))
        nn.init.normal_(self.characters.weight, std=0.1)
        layers = [_Attention(width, 4, widen=4, causal=True) for _ in range(depth)]
        self.layers = nn.Sequential(*layers)
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 128))

    def forward(self, text: Tensor) -> Tensor:
        """Logits (N, context, 128) of the character after each one of text (N, context)."""
        return self.head(self.layers(self.characters(text) + self.places))


class ViT(nn.Module):
    """A vision transformer with three layers, for square patches whose side is `patch`."""

    def __init__(
        self, channels: int, side: int, classes: int, width: int = 48, patch: int = 2
    ) -> None:
        super().__init__()
        self.patches = nn.Conv2d(channels, width, patch, patch)
        self.places = nn.Parameter(0.02 * torch.randn((side // patch) ** 2, width))
        self.layers = nn.ModuleList(_Attention(width, heads=4) for _ in range(3))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, classes))

    def forward(self, images: Tensor) -> Tensor:
        """Logits (N, classes) of images (N, channels, side, side)."""
        x = self.patches(images).flatten(2).transpose(1, 2) + self.places
        for layer in self.layers:
            x = layer(x)
        outputs: Tensor = self.head(x.mean(1))
        return outputs


class _Attention(nn.Module):
    def __init__(self, width: int, heads: int, widen: int = 2, causal: bool = False) -> None:
        super().__init__()
        self.heads, self.causal, hidden = heads, causal, widen * width
        self.before, self.queries = nn.LayerNorm(width), nn.Linear(width, 3 * width)
        self.joined = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, hidden), nn.GELU(), nn.Linear(hidden, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        each = self.queries(self.before(x)).unflatten(-1, (3, self.heads, -1))
        q, k, v = each.permute(2, 0, 3, 1, 4)
        scores = q @ k.transpose(-1, -2) / q.shape[-1] ** 0.5
        if self.causal:
            scores = scores + torch.full(scores.shape[-2:], -1e9, device=x.device).triu(1)
        weights = scores.softmax(-1)
        x = x + self.joined((weights @ v).transpose(1, 2).flatten(2))
        outputs: Tensor = x + self.mlp(x)
        return outputs


class _Block(nn.Module):
    def __init__(self, inputs: int, outputs: int, norm: str) -> None:
        super().__init__()
        self.stride = outputs // inputs
        self.added = outputs - inputs
        self.residual = nn.Sequential(
            _conv(inputs, outputs, self.stride),
            _norm(outputs, norm),
            nn.ReLU(),
            _conv(outputs, outputs, 1),
            _norm(outputs, norm),
        )

    def forward(self, x: Tensor) -> Tensor:
        shortcut = x[:, :, :: self.stride, :: self.stride]
        shortcut = pad(shortcut, (0, 0, 0, 0, 0, self.added))
        return relu(shortcut + self.residual(x))


def _conv(inputs: int, outputs: int, stride: int) -> nn.Module:
    return nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)


def _norm(channels: int, kind: str) -> nn.Module:
    return nn.BatchNorm2d(channels) if kind == "batch" else nn.GroupNorm(8, channels)
