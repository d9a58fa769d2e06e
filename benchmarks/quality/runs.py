"""One run: a task, a number of workers, a method and a seed give a loss, bytes and warnings."""

import logging
import math
import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import torch
import torch.distributed as dist

import consensus_opt
from benchmarks.common.store import Run
from benchmarks.quality.tasks import TASKS
from benchmarks.quality.training import Single, Stacked, Training, fit, score
from consensus_opt import ConsensusOptimizer, Method, NotFiniteError, RoundRecord, StackedTransport
from consensus_opt.gradient_sync.exchanges import exchange_for
from consensus_opt.optimizer.fall_back import FallBack
from consensus_opt.patching import patched

DDP, LINE = "DDP", "controlled_streaming()"
FOUR_BITS, EIGHT_BITS = "quantized_gradients()", "quantized_gradients(bits=8)"
TWO_BITS = "quantized_gradients(bits=2)"
FACTORS = "low_rank_gradients()"
LOW_RANK = 'controlled_streaming(compress="low_rank", share=0.125)'
_SEEDS_APART = 100
"""Each stage draws its batches with a seed that is so much higher than the last one's."""


def recipe(text: str) -> Method:
    """Return the method that a text such as ``local_sgd(4)`` makes of the package's names."""
    return eval(text, dict(vars(consensus_opt)))


def ddp_workers(task: str, workers: int) -> int:
    """Return the workers of DDP's run to compare with: 1 where their number does not matter."""
    return workers if TASKS[task].has_batch_norm or TASKS[task].is_sorted else 1


def train(task: str, workers: int, method: str, seed: int, steps: int | None = None) -> Run:
    """Return a run, whose loss is None if it diverged; `steps` replaces the task's.

    The traffic is that of the last stage. In a process group each rank is a worker, and this is a
    collective call.
    """
    training = replace(TASKS[task], steps=steps or TASKS[task].steps)
    torch.manual_seed(seed)
    with without_denormals():
        for number, stage in enumerate(training.in_stages()):
            found = _stage(stage, workers, method, seed + _SEEDS_APART * number)
    if not math.isfinite(found["loss"]):
        found["loss"] = None  # JSON has no NaN
    return {"task": task, "workers": workers, "method": method, "seed": seed, **found}


def _stage(training: Training, n: int, method: str, seed: int) -> Run:
    if method == DDP:
        return _as_ddp(training, n, seed)
    return train_with(training, n, recipe(method), seed)


def train_with(training: Training, n: int, method: Method, seed: int) -> Run:
    """Return the score and the traffic of n workers. The seed is that of their batches."""
    kind = _quantized if method.gradient_bits else _with_method
    return kind(training, n, method, seed)


def _as_ddp(training: Training, n: int, seed: int) -> Run:
    kind = partial(Stacked, n=n, as_ddp=True) if training.has_batch_norm else Single
    workers = kind(training, training.model())
    list(fit(workers, workers.optimizers(), training.batches(seed, n)))
    return score(training, workers.result())


def _quantized(training: Training, n: int, method: Method, seed: int) -> Run:
    """The exchange comes before clipping, as in a real backward pass."""
    workers = Stacked(training, training.model(), n)
    exchange = exchange_for(method)
    exchange.connect(StackedTransport(n))
    workers.exchange = exchange
    list(fit(workers, workers.optimizers(), training.batches(seed, n)))
    of_ddp = 2 * (n - 1) * sum(p.nbytes for p in workers.parameters.values()) // n
    sent = round(exchange.bytes_sent / training.steps / of_ddp, 6)
    return {**score(training, workers.result()), "bytes": sent, "warnings": []}


def _with_method(training: Training, n: int, method: Method, seed: int) -> Run:
    model, batches, records = training.model(), training.batches(seed, n), list[RoundRecord]()
    wrap = partial(ConsensusOptimizer, total_steps=training.steps, telemetry=records.append)
    if dist.is_initialized():
        workers, rank = Single(training, model), dist.get_rank()
        torch.manual_seed(1000 * seed + rank)  # for dropout
        batches = ((x.chunk(n)[rank], y.chunk(n)[rank]) for x, y in batches)
        places = ({"model": model} for _ in training.optimizers)
    else:
        workers = Stacked(training, model, n)
        places = ({"transport": StackedTransport(n)} for _ in training.optimizers)
    optimizers = zip(workers.optimizers(), places, strict=True)
    # These runs show where streaming loses, which is why it falls back in a user's job.
    with Warnings().listening() as heard, patched(FallBack, falls_back=False):
        wrapped = [wrap(each, method, **place) for each, place in optimizers]
        try:
            for step in fit(workers, wrapped, batches):
                heard.step = step
            for each in wrapped:
                each.eval()
                each.log_summary()
        except NotFiniteError:
            return {"loss": math.nan, "warnings": heard.found}
    traffic = _bytes(wrapped) | waiting(records, training.steps)
    return {**score(training, workers.result()), **traffic, "warnings": heard.found}


def _bytes(optimizers: Sequence[ConsensusOptimizer]) -> Run:
    summaries = [each.summary() for each in optimizers]
    sent, of_ddp = (sum(each[key] for each in summaries) for key in ("bytes_sent", "ddp_bytes"))
    return {"bytes": round(sent / of_ddp, 6)}


def waiting(records: Sequence[RoundRecord], steps: int) -> Run:
    """Return the share of steps that waited, and the exchanges of a round that was awaited."""
    awaited = [each for each in records if each.is_awaited]
    count = len({each.step for each in awaited})
    exchanges = sum(each.exchanges for each in awaited) / max(len(awaited), 1)
    return {"waits": round(count / steps, 3), "exchanges": round(exchanges, 2)}


class Warnings(logging.Handler):
    """The first of each kind of warning, raised or logged, with the `step` in which it came."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.step = 0
        self._first: dict[str, Run] = {}

    @property
    def found(self) -> list[Run]:
        return list(self._first.values())

    @contextmanager
    def listening(self) -> Iterator[Warnings]:
        """Collect warnings; neither they nor the package's log are printed meanwhile."""
        log = logging.getLogger("consensus_opt")
        log.addHandler(self)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("always", UserWarning)
                warnings.showwarning = lambda message, *_: self._add(str(message))
                yield self
        finally:
            log.removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self._add(record.getMessage())

    def _add(self, text: str) -> None:
        self._first.setdefault(re.sub(r"[\d.,]+", "", text), {"step": self.step, "text": text})


@contextmanager
def without_denormals() -> Iterator[None]:
    """Moments of weights without a gradient decay to denormal numbers, which are slow."""
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)
