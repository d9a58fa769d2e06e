"""Image folders that fit in memory, for the examples that fine-tune."""

from pathlib import Path

import torch
from torch.utils.data import TensorDataset, default_collate
from torchvision.datasets import ImageFolder
from torchvision.transforms import v2


def read(folder: Path, size: int) -> TensorDataset:
    """The images of folder/CLASS/, with pixels from -1 to 1, and their labels."""
    steps = [v2.Resize((size, size)), v2.ToImage(), v2.ToDtype(torch.float32, scale=True)]
    images, labels = default_collate(list(ImageFolder(folder, v2.Compose(steps))))
    return TensorDataset(2 * images - 1, labels)
