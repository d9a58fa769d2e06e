"""The shapes of the parameters of well-known models, in the order of the forward pass."""

import math

Shapes = list[tuple[int, ...]]


def resnet50() -> Shapes:
    """Return torchvision's 161 tensors: 25,557,032 values."""
    shapes: Shapes = [(64, 3, 7, 7), (64,), (64,)]
    wide = 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            for shape in ((width, wide, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1)):
                shapes += [shape, shape[:1], shape[:1]]
            if block == 0:
                shapes += [(4 * width, wide, 1, 1), (4 * width,), (4 * width,)]
            wide = 4 * width
    return [*shapes, (1000, 2048), (1000,)]


def vit_b() -> Shapes:
    """Return those of ViT-B/16 for ImageNet: 86,567,656 values."""
    patches: Shapes = [(768, 3, 16, 16), (768,), (1, 1, 768), (1, 197, 768)]
    return [*patches, *_transformer(), (1000, 768), (1000,)]


def gpt2() -> Shapes:
    """Return those of the smallest GPT-2: 124,439,808 values."""
    return [(50257, 768), (1024, 768), *_transformer()]


def _transformer() -> Shapes:
    norm: Shapes = [(768,), (768,)]
    linears = [(768, 2304), (768, 768), (768, 3072), (3072, 768)]
    layer = [shape for matrix in linears for shape in (matrix, matrix[1:])] + 2 * norm
    return [*12 * layer, *norm]


def values(shapes: Shapes) -> int:
    """Return the number of parameters."""
    return sum(map(math.prod, shapes))
