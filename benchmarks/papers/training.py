"""One training on simulated workers. For a seed, all methods get the same start and batches."""

import json
import logging
import time
from collections.abc import Iterator
from functools import cache, partial
from hashlib import sha256
from itertools import islice
from pathlib import Path

import torch
from torch import Generator, Tensor, nn
from torch.nn.functional import pad
from torch.nn.utils import parameters_to_vector
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.common import cifar
from benchmarks.common.evaluate import accuracy, with_own_statistics
from benchmarks.common.simulated import Batch
from benchmarks.common.store import Run
from benchmarks.papers.comparisons import COMPARISONS, DRAWN, Comparison
from benchmarks.papers.workers import DataParallel, Quantized, Workers
from benchmarks.train.trainer import lr_factor
from consensus_opt import RoundRecord

SEEDS = (1, 2, 3)
POINTS = 48
CHECKPOINT_SECONDS = 120
"""Processor time between two checkpoints of a run."""
_EVALUATED = 5_000
"""The training accuracy is that of so many images, as they are without shifts."""


class MixedPrecision(nn.Module):
    """Runs a model in bf16 on a processor that has it, where it takes half the time."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model
        self.has_bf16 = torch.ops.mkldnn._is_mkldnn_bf16_supported()

    def forward(self, images: Tensor) -> Tensor:
        with torch.autocast("cpu", torch.bfloat16, enabled=self.has_bf16):
            return self.model(images.contiguous(memory_format=torch.channels_last)).float()


@cache
def data(side: int, held_out: int) -> tuple[Batch, Batch, Batch]:
    """Return the training, validation and test images; the files may be sorted by class."""
    split = cifar.load(side)
    order = torch.randperm(len(split.train_y), generator=Generator().manual_seed(0))
    parts = order.split([len(order) - held_out, held_out])
    training, validation = ((split.train_x[each], split.train_y[each]) for each in parts)
    return training, validation, (split.test_x, split.test_y)


def augmented(images: Tensor, generator: Generator) -> Tensor:
    """Return each image shifted by up to an eighth of its side, and mirrored half of the time."""
    count, side = len(images), images.shape[-1]
    shift = side // 8
    crops = pad(images, (shift,) * 4).unfold(2, side, 1).unfold(3, side, 1)
    rows, columns = torch.randint(2 * shift + 1, (2, count), generator=generator)
    shifted = crops[torch.arange(count), :, rows, columns]
    is_mirrored = torch.rand(count, 1, 1, 1, generator=generator) < 0.5
    return torch.where(is_mirrored, shifted.flip(-1), shifted)


def batches(task: Comparison, run: Run) -> Iterator[Batch]:
    """Yield the batch of all workers for each step; an epoch's remainder is dropped."""
    x, y = data(task.side, task.held_out)[0]
    size, generator = task.workers * task.batch, Generator().manual_seed(run["seed"])
    for _ in range(run["epochs"]):
        order = torch.randperm(run["images"], generator=generator)
        for chosen in order[: len(order) // size * size].view(-1, size):
            yield augmented(x[chosen], generator), y[chosen]


class Training:
    """The workers and the schedule of a run, and the curve of its consensus distance so far."""

    def __init__(self, run: Run) -> None:
        torch.manual_seed(run["seed"])
        self.run = run
        self.task = task = COMPARISONS[run["comparison"]]
        self.total = run["epochs"] * (run["images"] // (task.workers * task.batch))
        self.curve: list[list[float | None]] = []
        self._target: float | None = None
        self.workers = self._workers()
        self.schedule = LambdaLR(self.workers.optimizer, lr_factor(*task.schedule, self.total))

    def _workers(self) -> Workers:
        task, run = self.task, self.run
        model = MixedPrecision(task.model())
        optimizer = partial(task.optimizer, lr=run["lr"], weight_decay=run["decay"])
        if (method := task.methods[run["method"]]) is None:
            return DataParallel(model, task.workers, optimizer)
        if method(run).gradient_bits:
            return Quantized(model, task.workers, optimizer, method(run))
        options = {"total_steps": self.total, "telemetry": self._note_target}
        return Workers(model, task.workers, method(run), optimizer, **options)

    def _note_target(self, record: RoundRecord) -> None:
        self._target = record.target

    def steps(self) -> Iterator[int]:
        """Take the steps that are left, and yield the number of each one after it."""
        is_drawn = self.run["method"] in DRAWN and self.run["seed"] == SEEDS[0]
        numbered = enumerate(batches(self.task, self.run), start=1)
        for step, batch in islice(numbered, self.schedule.last_epoch, None):
            self.workers.step(*(each.unflatten(0, (self.workers.n, -1)) for each in batch))
            self.schedule.step()
            if is_drawn and step % max(1, self.total // POINTS) == 0:
                distance = self.workers.optimizer.consensus_distance()
                self.curve.append([step, _short(distance), _short(self._target)])
            yield step

    def save(self, path: Path) -> None:
        """Write a checkpoint; an interruption leaves the previous one."""
        path.parent.mkdir(parents=True, exist_ok=True)
        states = self.workers.state_dict(), self.schedule.state_dict(), self.curve
        torch.save(states, partial_file := path.with_suffix(".partial"))
        partial_file.replace(path)

    def load(self, path: Path) -> None:
        workers, schedule, self.curve = torch.load(path)
        self.workers.load_state_dict(workers)
        self.schedule.load_state_dict(schedule)

    def result(self) -> Run:
        """Return the run with its bytes, and the mean model's norm and accuracies in %."""
        sent, distance = self.workers.bytes(), self.workers.optimizer.consensus_distance()
        (x, y), validation, test = data(self.task.side, self.task.held_out)
        model = with_own_statistics(self.workers.mean(), x[: self.run["images"]])
        norm = parameters_to_vector(model.parameters()).norm().item()
        seen = min(self.run["images"], _EVALUATED)
        parts = {"train": (x[:seen], y[:seen]), "validation": validation, "test": test}
        right = {name: accuracy(model, *part) for name, part in parts.items() if len(part[1])}
        return {
            **self.run,
            "steps": self.total,
            "bytes": _short(sent),
            "distance": _short(distance),
            "norm": _short(norm),
            **{name: round(100 * share, 2) for name, share in right.items()},
            "curve": self.curve,
        }


def train(run: Run, checkpoints: Path) -> Run:
    """Return the result of a run, which goes on from its checkpoint if the folder has one."""
    torch.set_num_threads(1)
    logging.getLogger("consensus_opt").setLevel("ERROR")
    digest = sha256(json.dumps(run, sort_keys=True).encode()).hexdigest()[:12]
    path, training = checkpoints / f"{run['comparison']}-{digest}.pt", Training(run)
    if path.exists():
        training.load(path)
    saved_at = time.process_time()
    for step in training.steps():
        if time.process_time() - saved_at >= CHECKPOINT_SECONDS:
            training.save(path)
            saved_at = time.process_time()
            print(f"{run['comparison']}, {run['method']}: step {step} of {training.total}")
    result = training.result()
    path.unlink(missing_ok=True)
    return result


def _short(value: float | None) -> float | None:
    return None if value is None else float(f"{value:.4g}")
