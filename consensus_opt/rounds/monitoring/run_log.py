"""The start line and the summary that rank 0 logs; they need no communication."""

from __future__ import annotations

import logging
import sys
import time
import warnings
from collections.abc import Iterator
from dataclasses import fields, is_dataclass, replace

from quantiphy import Quantity

from consensus_opt.methods import Method, recipes
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring import gradient_sample
from consensus_opt.rounds.monitoring.own_saves import ADVICE
from consensus_opt.rounds.monitoring.telemetry import RoundRecord
from consensus_opt.rounds.state import State
from consensus_opt.transports.buckets import Buckets

LOG = logging.getLogger("consensus_opt")
_SPARSE_INTERVAL = 16


class _Stderr(logging.Handler):
    """Prints the package's lines unless the script has set up a handler that gets them."""

    def emit(self, record: logging.LogRecord) -> None:
        has_other = len(LOG.handlers) > 1 or (LOG.propagate and logging.root.handlers)
        if not has_other and sys.stderr:
            print(self.format(record), file=sys.stderr, flush=True)


LOG.addHandler(_Stderr())
LOG.setLevel(LOG.level or logging.INFO)


class RunLog:
    """Totals of this process since its first step. It outlives the optimizer, and holds no tensor.

    ``bytes_sent`` counts the payload of all rounds.
    """

    _mean_formed_at = 0.0
    """All optimizers share this time, because a GAN's discriminator is never evaluated."""

    def __init__(self) -> None:
        self.bytes_sent = self._ddp_bytes = self._ddp_step_bytes = 0
        self._gradient_bytes = self._recorded_gradient_bytes = 0  # averaged beside the rounds
        self._local_ddp_bytes = 0  # DDP's bytes in the steps whose gradients were seen to differ
        self._are_averaged = False
        self._steps = self._rounds = self._exchanges = self._clock = self._workers = 0
        self._first_clock = 0
        self._waited = self._began = self._last_step = 0.0
        self._started = self._recorded_at = 0.0  # by the wall clock, and by the monotonic one
        self._last: RoundRecord | None = None
        self._measured: RoundRecord | None = None  # the last record with an estimated distance
        self._finished_at = 0
        self._is_rank_0 = self._awaits_push = self._is_resumed = self._mixes_first = False
        self._advice = self._optimizer = ""
        self._sparse = self._sparse_as_dense = 0  # bytes of this process's sparse gradients
        self._are_identical = False

    def start(self, context: Context, state: State, advice: str = "") -> None:
        """Print the start line, once."""
        self._update_sizes(context, context.participants(state.moved).x)
        if self._began:
            return
        self._began, self._is_resumed = time.monotonic(), state.rounds > 0
        self._started, self._recorded_at = time.time(), self._began
        self._first_clock = state.clock
        self._awaits_push = context.method.pushes and context.total_steps is None
        self._mixes_first = context.method.mix_first
        self._are_identical = context.method.keeps_workers_identical
        self._advice = context.engine.spell("total_steps", 10000)
        self._optimizer = type(context.engine.base_optimizer).__name__
        across = context.transport.levels()[-1]
        ranks = _counted(context.ranks_per_node * context.shards.size, "rank")
        text = (
            f"Training starts on {_counted(self._workers, 'worker')} of {ranks} "
            f"(backend {across.backend or type(across).__name__}) with {_short(context.method)}."
        )
        if context.method.translate and self._workers > 1:
            text += f" It may rescale {self._optimizer}'s settings."
        self._print(logging.INFO, f"{text} {advice}".rstrip())

    def _update_sizes(self, context: Context, x: Buckets) -> None:
        """Update the number of workers, and the bytes that DDP would send in a step."""
        n = context.transport.size
        self._workers, self._is_rank_0 = n, context.is_rank_0
        dense = context.gradient_bytes(x) - self._sparse_as_dense
        self._ddp_step_bytes = (
            (n - 1) * (2 * dense + n * self._sparse) // (n * context.ranks_per_node)
        )

    def note_gradients(self, context: Context) -> None:
        """Measure sparse gradients in every few steps: DDP all-gathers their indices and values."""
        if self._steps % _SPARSE_INTERVAL == 0:
            found = [
                p for p in context.engine.parameters() if p.grad is not None and p.grad.is_sparse
            ]
            merged = [p.grad.coalesce() for p in found if p.grad is not None]
            self._sparse = sum(each.indices().nbytes + each.values().nbytes for each in merged)
            self._sparse_as_dense = sum(p.nbytes for p in found)

    def count_step(self, clock: int) -> None:
        """Count a step, and the bytes that DDP would have sent in it."""
        self._steps, self._clock, self._last_step = self._steps + 1, clock, time.monotonic()
        self._ddp_bytes += self._ddp_step_bytes
        if self._are_averaged:
            self._gradient_bytes += self._ddp_step_bytes

    def _count_gradients(self, are_averaged: bool | None) -> int:
        """Return the bytes of averaged gradients since the last record, at DDP's size.

        Steps since the last sample that differed count as averaged, so no saving is overstated.
        """
        self._are_averaged = bool(are_averaged)
        if are_averaged:
            self._gradient_bytes = self._ddp_bytes - self._local_ddp_bytes
        elif are_averaged is not None:
            unseen = (gradient_sample.INTERVAL + 1) * self._ddp_step_bytes
            local = self._ddp_bytes - self._gradient_bytes - unseen
            self._local_ddp_bytes = max(self._local_ddp_bytes, local)
        new = self._gradient_bytes - self._recorded_gradient_bytes
        self._recorded_gradient_bytes = self._gradient_bytes
        return new

    def add(self, record: RoundRecord, context: Context, x: Buckets) -> RoundRecord:
        """Count a round; return its record with the job's facts, the times and DDP's bytes."""
        counted = self._ddp_step_bytes
        self._update_sizes(context, x)
        if record.ddp_step_bytes is not None:
            # DDP's hook has counted all backward passes, where count_step() has assumed one.
            self._ddp_step_bytes = record.ddp_step_bytes
            self._ddp_bytes += record.ddp_step_bytes - counted
        self._rounds, self._exchanges = self._rounds + 1, self._exchanges + record.exchanges
        self.bytes_sent += record.bytes_sent
        on_gpu = x.device.type == "cuda"  # there the host may wait while the device computes
        idle = context.timer.take_device_wait() if on_gpu else record.wait_seconds
        self._waited += idle
        self._last, self._last_step = record, time.monotonic()
        self._measured = record if record.distance_source == "sketch" else self._measured
        self._awaits_push &= not record.pushed
        record = replace(
            record,
            method=context.method.name,
            rank=context.job_rank,
            workers=context.transport.size,
            ranks_per_worker=context.ranks_per_node * context.shards.size,
            total_steps=context.total_steps,
            ddp_step_bytes=self._ddp_step_bytes,
            seconds=self._last_step - self._recorded_at,
            idle_seconds=idle,
            time=self._started + (self._last_step - self._began),  # it never runs backward
            started=self._started,
            gradient_bytes=self._count_gradients(context.diagnostics.are_averaged),
        )
        self._recorded_at = self._last_step
        return record

    def figures(self) -> dict[str, float]:
        """Return what ``ConsensusOptimizer.summary`` describes."""
        seconds = self._last_step - self._began
        found: dict[str, float | None] = {
            "rounds": self._rounds,
            "bytes_sent": self.bytes_sent + self._gradient_bytes,
            "gradient_bytes": self._gradient_bytes or None,
            "ddp_bytes": self._ddp_bytes,
            "wait_share": min(1.0, self._waited / seconds) if seconds > 0 else 0.0,
        }
        if self._measured is not None:
            found |= {"distance": self._measured.distance, "target": self._measured.target}
        if self._last is not None and self._last.radius is not None:
            found["push"] = self._last.push
        if self._last is not None:
            found["quantization_error"] = self._last.quantization_error
        return {name: value for name, value in found.items() if value is not None}

    @property
    def has_formed_mean(self) -> bool:
        """Whether the mean model has been formed since the first step."""
        return self._mean_formed_at >= self._began

    @property
    def are_workers_equal(self) -> bool:
        """Whether the method or an exact average in the last step has left the workers equal."""
        last = self._last
        is_exact = last is not None and (last.distance_source, last.step) == ("exact", self._clock)
        return self._are_identical or (is_exact and not self._mixes_first)

    def note_mean_model(self) -> None:
        """Remember an evaluation, and log the summary so far."""
        RunLog._mean_formed_at = time.monotonic()
        if self._steps:
            self._print(logging.DEBUG, f"Training is at step {self._clock}. {self._summary()}")

    def finish(self) -> None:
        """Print the final summary; warn if there was no round, no push or no mean model."""
        if self._steps == self._finished_at:
            return
        self._finished_at = self._steps
        ending = f"Training with {self._optimizer} ended at step {self._clock}."
        self._print(logging.INFO, f"{ending} {self._summary()}")
        has_crashed = hasattr(sys, "last_value") and not hasattr(sys, "ps1")
        if self._workers > 1 and not has_crashed:
            for text in self._final_warnings():
                self._print(logging.WARNING, text)

    def _summary(self) -> str:
        found = self.figures()
        text = f"Since step {self._first_clock}, this" if self._first_clock else "This"
        text += f" process sent {_size(found['bytes_sent'])}"
        if ddp := self._ddp_bytes:
            text += f" ({found['bytes_sent'] / ddp:.1%} of DDP's {_size(ddp)})"
        text += f" in {_counted(self._rounds, 'step' if self._are_identical else 'round')}"
        if self._exchanges != self._rounds:
            text += f" with {_counted(self._exchanges, 'exchange')}"
        text += f", and spent {found['wait_share']:.1%} of its time waiting for communication."
        if averaged := self._gradient_bytes:
            text += f" Gradients that were still averaged between workers took {_size(averaged)}."
        if (measured := self._measured) is not None:
            when = "" if measured is self._last else f" at step {measured.step}"
            target = f", and its target was {found['target']:.3g}" if "target" in found else ""
            text += f" The consensus distance{when} was {found['distance']:.3g}{target}."
        if "push" in found:
            text += f" The last push was {found['push']:.3g}."
        if (error := found.get("quantization_error")) is not None:
            text += f" The quantization error was {error:.1%} of the gradient's norm."
        return text

    def _final_warnings(self) -> list[str]:
        last, texts = self._last, []
        if last is None and not self._is_resumed:
            texts.append(
                f"no round came in {self._steps} steps, so each worker trained alone; choose a "
                "shorter period"
            )
        elif last is not None and self._awaits_push:
            texts.append(
                "DPPF never pushed the workers apart; give the length of training, as in "
                + self._advice
            )
        if not (self.has_formed_mean or self.are_workers_equal):
            texts.append(
                "the mean model was never formed, so what this run evaluated or saved is one "
                f"worker's model; {ADVICE}"
            )
        return texts

    def _print(self, level: int, text: str) -> None:
        if self._is_rank_0 and LOG.disabled and level == logging.WARNING:  # as by dictConfig()
            warnings.warn(text, stacklevel=1)
        elif self._is_rank_0:
            LOG.log(level, "consensus_opt: %s", text)


def _counted(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _size(number: float) -> str:
    return Quantity(number, "B").render(prec=2)


def _short(method: Method) -> str:
    """Return the name of a method, with the settings that differ from its recipe's defaults."""
    try:
        default = getattr(recipes, method.name)()
    except TypeError:  # the recipe has a required argument
        return str(method)
    changed = ", ".join(_differences(method, default))
    return f"{method.name} [{changed}]" if changed else method.name


def _differences(given: object, default: object, name: str = "") -> Iterator[str]:
    if is_dataclass(given) and type(given) is type(default):
        for each in (field.name for field in fields(given)):
            path = f"{name}.{each}".lstrip(".")
            yield from _differences(getattr(given, each), getattr(default, each), path)
    elif given != default:
        yield f"{name}={given!r}"
