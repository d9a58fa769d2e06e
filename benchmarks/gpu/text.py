"""The training from scratch: a GPT of 26 M parameters on the source code of torch and sympy."""

import math
import random
from collections.abc import Callable, Iterable
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn

from benchmarks.gpu.models import GPT, loss_of

LR = 1e-3
CLIP = 1.0
_WARM_UP = 0.1
_HELD_OUT = 40
"""One in so many files is held out."""


class Size(NamedTuple):
    """A training; all workers together take `rows` sequences in a step."""

    width: int
    depth: int
    context: int
    rows: int
    steps: int
    files: int | None = None

    def model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return GPT(self.width, self.depth, 256, self.context, is_tied=False)

    def sequences(self, seed: int, device: torch.device) -> tuple[Tensor, Tensor]:
        """Return the batches of all steps, in which no target comes twice, and held-out ones."""
        folders = [Path(find_spec(each).origin).parent for each in ("torch", "sympy")]
        files = [file for each in folders for file in sorted(each.rglob("*.py"))][: self.files]
        random.Random(0).shuffle(files)
        cut = len(files) // _HELD_OUT
        training = self._batches(files[cut:], seed, self.steps)
        return training.to(device), self._batches(files[:cut], 0, 16).to(device)

    def _batches(self, files: Iterable[Path], seed: int, count: int) -> Tensor:
        text = bytearray().join(map(Path.read_bytes, files))
        rows = torch.frombuffer(text, dtype=torch.uint8).unfold(0, self.context + 1, self.context)
        order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))
        return rows[order[: count * self.rows]].view(count, self.rows, self.context + 1)


SIZES = {"cuda": Size(512, 8, 512, 64, 1000), "cpu": Size(64, 1, 8, 8, 20, files=200)}
"""By device; a CPU only tries the program."""


def adamw(parameters: Iterable[Tensor], lr: float, steps: int) -> torch.optim.lr_scheduler.LambdaLR:
    """Return the scheduler of a new optimizer, whose rate warms up and then follows a cosine."""

    def factor(step: int) -> float:
        return min((step + 1) / (_WARM_UP * steps), 0.51 + 0.49 * math.cos(math.pi * step / steps))

    optimizer = torch.optim.AdamW(parameters, lr, (0.9, 0.95), weight_decay=0.1, fused=True)
    return torch.optim.lr_scheduler.LambdaLR(optimizer, factor)


def loss_on(model: Callable[[Tensor], Tensor], batch: Tensor) -> Tensor:
    return loss_of(model, batch[:, :-1].long(), batch[:, 1:].long())


@torch.no_grad()
def evaluate(model: nn.Module, batches: Tensor) -> float:
    model.eval()
    return float(sum(loss_on(model, each) for each in batches)) / len(batches)
