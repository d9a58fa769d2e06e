"""Write Fashion-MNIST as image folders, to try `imagenet.py` and public scripts without ImageNet.

    python examples/image_folders.py /tmp/images --train 2000 --val 500

The four files of the data set are those of Debian's package dataset-fashion-mnist, or in --source.
"""

import argparse
import gzip
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image


class Source(NamedTuple):
    """The prefix of the files that hold a split's images, and their positions there."""

    prefix: str
    numbers: range


parser = argparse.ArgumentParser(description="Write Fashion-MNIST as image folders.")
parser.add_argument("folder", type=Path)
parser.add_argument("--train", type=int, default=2000, help="training images")
parser.add_argument("--val", type=int, default=500, help="validation images")
parser.add_argument("--test", type=int, default=0, help="images for test/, at most 10,000")
parser.add_argument("--source", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
options = parser.parse_args()

splits = {"train": Source("train", range(options.train)), "val": Source("t10k", range(options.val))}
if options.test:  # the validation images are then the last ones of the data set's training file
    if options.train + options.val > 60_000:
        parser.error("with --test, --train and --val share 60,000 images; ask for fewer")
    splits["val"] = Source("train", range(60_000 - options.val, 60_000))
    splits["test"] = Source("t10k", range(options.test))

for split, (prefix, numbers) in splits.items():
    packed = (options.source / f"{prefix}-images-idx3-ubyte.gz").read_bytes()
    labels = gzip.decompress((options.source / f"{prefix}-labels-idx1-ubyte.gz").read_bytes())[8:]
    images = np.frombuffer(gzip.decompress(packed), np.uint8, offset=16).reshape(-1, 28, 28)
    for number in numbers[: len(images)]:
        place = options.folder / split / str(labels[number])
        place.mkdir(parents=True, exist_ok=True)
        Image.fromarray(images[number]).save(place / f"{number:05}.png")
