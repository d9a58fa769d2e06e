"""The samples of the small trainings; a process makes each set once.

Texts come with Python, so losses differ a little between its versions.
"""

import math
import re
import sysconfig
from collections import Counter
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Generator, Tensor
from torch.nn.functional import avg_pool2d

from benchmarks.common import cifar
from benchmarks.common.tasks import Batch
from benchmarks.quality.models import CHARACTERS, CONTEXT, TIME_FEATURES, WORDS

_LIBRARY = Path(sysconfig.get_path("stdlib"))


class Samples(NamedTuple):
    """Inputs and targets."""

    training: Batch
    held_out: Batch


def draw(samples: Callable[[], Samples], slices: int, count: int, generator: Generator) -> Batch:
    """Return `count` training samples: equally many of each slice of the set, slice by slice."""
    x, y = samples().training
    length = len(x) // slices
    chosen = torch.randint(length, (count,), generator=generator)
    chosen += length * torch.arange(slices).repeat_interleave(count // slices)
    return x[chosen], y[chosen]


@cache
def code() -> Samples:
    """Return pieces of the standard library, and the character after each of theirs."""
    return _pieces(_sources())


@cache
def prose() -> Samples:
    """Return the same of the language reference."""
    return _pieces((_LIBRARY / "pydoc_data" / "topics.py").read_bytes())


def _sources() -> bytes:
    return b" ".join(file.read_bytes() for file in sorted(_LIBRARY.glob("*.py")))


def _pieces(text: bytes) -> Samples:
    characters = torch.frombuffer(bytearray(b" ".join(text.split())), dtype=torch.uint8)
    pieces = characters.clamp(max=CHARACTERS - 1).long().unfold(0, CONTEXT + 1, CONTEXT + 1)
    is_held_out = torch.zeros(len(pieces), dtype=torch.bool)
    is_held_out[:: len(pieces) // 2048] = True
    training, held_out = pieces[~is_held_out], pieces[is_held_out]
    return Samples((training[:, :-1], training[:, 1:]), (held_out[:, :-1], held_out[:, 1:]))


@cache
def word_pairs() -> Samples:
    """Return rows of a word, the next word and five random ones; the first candidate is right."""
    words = re.findall("[a-z]+", _sources().decode().lower())
    ranks = {word: rank for rank, (word, _) in enumerate(Counter(words).most_common(WORDS))}
    text = torch.tensor([ranks[word] for word in words if word in ranks])
    pairs, generator = len(text) - 1, Generator().manual_seed(0)
    wrong = text[torch.randint(len(text), (pairs, 5), generator=generator)]
    rows = torch.column_stack([text[:-1], text[1:], wrong])
    rows, first = rows[torch.randperm(pairs, generator=generator)], text.new_zeros(pairs)
    return Samples((rows[20_000:], first[20_000:]), (rows[:20_000], first[:20_000]))


@cache
def photos() -> Samples:
    """Return CIFAR-10 with pixels from -2 to 2, and the training images sorted by class."""
    split, shift = cifar.load(), 1 / 8
    labels, order = split.train_y.sort(stable=True)
    return Samples((split.train_x[order] - shift, labels), (split.test_x - shift, split.test_y))


@cache
def noisy_photos() -> Samples:
    """Return the images at 8 x 8 with noise, and their velocities (arXiv 2202.00512)."""
    return Samples(_diffuse(photos().training[0], 4), _diffuse(photos().held_out[0], 1))


def _diffuse(images: Tensor, copies: int) -> Batch:
    clean, generator = avg_pool2d(images, 2).flatten(1).repeat(copies, 1), Generator()
    noise = torch.randn(clean.shape, generator=generator.manual_seed(copies))
    angle = torch.rand(len(clean), 1, generator=generator) * math.pi / 2
    signal, level = angle.cos(), angle.sin()
    time = torch.sin(angle * torch.arange(1, TIME_FEATURES + 1))
    return torch.hstack([signal * clean + level * noise, time]), signal * noise - level * clean
