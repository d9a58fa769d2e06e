"""CIFAR-10 (Krizhevsky, 2009) from the folder that the variable CIFAR10 names.

The folder holds the six files of the official binary version, or images as
`train/<class>/<name>.png` and `test/<class>/<name>.png`. Nothing is downloaded.
"""

import os
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import avg_pool2d

from benchmarks.common.data import Split

VARIABLE = "CIFAR10"
_TRAIN = tuple(f"data_batch_{number}.bin" for number in range(1, 6))
_TEST = ("test_batch.bin",)
_SHAPE = (3, 32, 32)
_RECORD = 1 + 3 * 32 * 32
_MEAN, _DEVIATION = 120, 64


def obstacle() -> str | None:
    """What keeps `load` from finding the images, and what to do; None if nothing does."""
    folder = os.environ.get(VARIABLE)
    if folder and (_has_records(Path(folder)) or _has_images(Path(folder))):
        return None
    return (
        f"{f'{folder} holds no CIFAR-10' if folder else 'CIFAR-10 is needed'}; set {VARIABLE} to "
        f"the folder of data_batch_1.bin to test_batch.bin (cifar-10-binary.tar.gz, unpacked), or "
        f"to one with train/<class>/*.png and test/<class>/*.png"
    )


def load(side: int = 16) -> Split:
    """Return the images, normalised: at 16 x 16, each pixel the mean of four, or at 32 x 32.

    Raises:
        FileNotFoundError: The variable names no folder with the images.
        ValueError: A file of the binary version was cut short.
    """
    if reason := obstacle():
        raise FileNotFoundError(reason)
    folder = Path(os.environ[VARIABLE])
    if _has_records(folder):
        train, test = (_records([folder / name for name in part]) for part in (_TRAIN, _TEST))
    else:
        train, test = (_images(folder / part) for part in ("train", "test"))
    return Split(_prepare(train[0], side), train[1], _prepare(test[0], side), test[1], classes=10)


def _has_records(folder: Path) -> bool:
    return all((folder / name).is_file() for name in _TRAIN + _TEST)


def _has_images(folder: Path) -> bool:
    return all(any(folder.glob(f"{part}/*/*.png")) for part in ("train", "test"))


def _records(files: list[Path]) -> tuple[Tensor, Tensor]:
    """Read records of one byte for the label, and a plane for each colour."""
    for file in files:
        if not (size := file.stat().st_size) or size % _RECORD:
            raise ValueError(f"{file} holds no whole records of {_RECORD} bytes; unpack it again")
    content = np.concatenate([np.fromfile(file, np.uint8) for file in files])
    records = torch.from_numpy(content).view(-1, _RECORD)
    return records[:, 1:].unflatten(1, _SHAPE), records[:, 0].long()


def _images(folder: Path) -> tuple[Tensor, Tensor]:
    from PIL import Image

    files = sorted(folder.glob("*/*.png"))
    classes = sorted({file.parent for file in files})
    pixels = np.stack([np.asarray(Image.open(file).convert("RGB")) for file in files])
    labels = torch.tensor([classes.index(file.parent) for file in files])
    return torch.from_numpy(pixels).permute(0, 3, 1, 2), labels


def _prepare(images: Tensor, side: int) -> Tensor:
    small = torch.cat([avg_pool2d(each.float(), _SHAPE[-1] // side) for each in images.split(500)])
    return small.round_().sub_(_MEAN).div_(_DEVIATION).contiguous()
