"""benchmarks.common.cifar reads both forms of the data set alike, and says what is missing."""

from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from benchmarks.common import cifar

PIXELS = np.random.default_rng(0).integers(256, size=(6, 32, 32, 3), dtype=np.uint8)
LABELS = [0, 1, 2, 3, 4, 0]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(cifar.VARIABLE, str(tmp_path))
    return tmp_path


def write_records(folder: Path) -> None:
    names = [*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"]
    for name, label, image in zip(names, LABELS, PIXELS, strict=True):
        (folder / f"{name}.bin").write_bytes(bytes([label]) + image.transpose(2, 0, 1).tobytes())


def write_images(folder: Path) -> None:
    for part, label, image in zip(["train"] * 5 + ["test"], LABELS, PIXELS, strict=True):
        (folder / part / f"class{label}").mkdir(parents=True)
        Image.fromarray(image).save(folder / part / f"class{label}" / "one.png")


@pytest.mark.parametrize("write", [write_records, write_images])
def test_a_pixel_is_the_normalised_mean_of_four(folder: Path, write) -> None:
    write(folder)
    split, means = cifar.load(), PIXELS.reshape(6, 16, 2, 16, 2, 3).mean((2, 4)).round()
    expected = torch.from_numpy((means - 120) / 64).permute(0, 3, 1, 2).float()
    assert torch.equal(torch.cat([split.train_x, split.test_x]), expected)
    assert (split.train_y.tolist(), split.test_y.tolist()) == (LABELS[:5], LABELS[5:])


def test_a_file_that_was_cut_short_is_named(folder: Path) -> None:
    write_records(folder)
    (folder / "data_batch_3.bin").write_bytes(bytes(3000))
    with pytest.raises(ValueError, match=r"data_batch_3\.bin holds no whole records"):
        cifar.load()


@pytest.mark.usefixtures("folder")
def test_an_empty_folder_is_refused_with_what_it_should_hold() -> None:
    with pytest.raises(FileNotFoundError, match="holds no CIFAR-10; set CIFAR10 to"):
        cifar.load()
