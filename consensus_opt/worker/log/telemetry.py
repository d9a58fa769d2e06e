"""Records of each round, or of each step of identical workers, and where they are written.

A record is plain data; a sink is any callable that takes one. Records are made on every rank, from
numbers that the method has already computed: telemetry sends no message, so ranks may choose their
sinks freely (usually rank 0 writes).
"""

from __future__ import annotations  # so that vars(RoundRecord) names the fields

import json
import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from warnings import warn


@dataclass(frozen=True)
class RoundRecord:
    """One round, or one step of identical workers, as one process saw it.

    A field is None where it does not apply. Stacked workers get root mean squares and totals.

    Attributes:
        step: The clock when the round ended, and at least ``due_step``: a logger can still take it.
        round: Number of this round, from 1.
        exchanges: Exchanges that the round made.
        distance: The consensus distance after the last exchange and before the force, so after an
            all-reduce 0 or DPPF's radius. Streaming methods measure it where the latest gradients
            were computed.
        distance_source: "exact", or "sketch" for an estimate within 3 %, or 20 % under streaming.
        target: The control's upper bound for the distance; None outside of the controlled phase.
        radius: This worker's distance from the average before a push.
        pull: alpha of this round.
        push: lambda of this round.
        pushed: Whether this round pushed the worker, which needs a push and a radius above 0.
        bytes_sent: Payload that this process sent in this round.
        wait_seconds: Time for which this process blocked in this round.
        fastest_step: Seconds that a step took the fastest of the compared ranks, without waiting.
        slowest_step: The same for the slowest rank.
        slowest_rank: The number of that rank's worker, for which the others wait.
        due_step: The step to which the round belongs; before ``step`` only with ``delay``.
        share: The share of the model that each exchange sent.
        is_awaited: Whether the step blocked until the round was applied.
        method: The name of the method, or of the one that ``auto()`` has chosen.
        rank: The number of this process, counted worker by worker; an elastic job can change it.
        workers: Their number in this round.
        ranks_per_worker: The ranks that make up one worker.
        total_steps: The length of training.
        limit: The argument that kept control from sending more, such as "max_exchanges=4".
        ddp_step_bytes: What this process would send to other workers in each step under DDP.
        seconds: Time since the last record; for the first one, since ``started``.
        idle_seconds: The part of it lost to waiting, also for other optimizers. On a GPU it is the
            time for which the device stood still, which is known a round later.
        time: When the round ended, in seconds since 1970.
        started: When this optimizer began its first step; it tells the starts of a run apart.
        bits: The bits that the round sent per parameter, on average.
        gradient_bytes: What the script has sent because it still all-reduces its gradients.
        quantization_error: The relative error of this rank's gradients, measured every 16 steps.
        new_method: In the first record after a change of the method, that method with its settings.
        budget: Under ``max_bytes="link"``, the bytes that a worker can hide behind a step.
        bandwidth: The bytes per second of a worker, from which that budget follows.
        round_trip: The seconds that a header takes, from which it follows too.
        decision: In the first record after a choice of ``auto()``, its line in the log.
        script_seconds: The part of ``idle_seconds`` in the script's own collective calls, which
            only the prefix and our classes for frameworks time.
        loss: Under a method that pushes, this worker's mean training loss since the last record;
            on a GPU, a round later. It needs the prefix, DeepSpeed, a closure or ``report_loss``.
    """

    step: int
    round: int
    exchanges: int
    distance: float | None
    distance_source: str | None
    target: float | None
    radius: float | None
    pull: float
    push: float
    pushed: bool
    bytes_sent: int
    wait_seconds: float
    fastest_step: float | None = None
    slowest_step: float | None = None
    slowest_rank: int | None = None
    due_step: int | None = None
    share: float = 1.0
    is_awaited: bool = False
    method: str | None = None
    rank: int | None = None
    workers: int | None = None
    ranks_per_worker: int | None = None
    total_steps: int | None = None
    limit: str | None = None
    ddp_step_bytes: int | None = None
    seconds: float | None = field(default=None, compare=False)
    idle_seconds: float | None = field(default=None, compare=False)
    time: float | None = field(default=None, compare=False)
    started: float | None = field(default=None, compare=False)
    bits: float | None = None
    gradient_bytes: int = 0
    quantization_error: float | None = None
    new_method: str | None = None
    budget: int | None = None
    bandwidth: float | None = None
    round_trip: float | None = None
    decision: str | None = None
    script_seconds: float | None = field(default=None, compare=False)
    loss: float | None = field(default=None, compare=False)


Sink = Callable[[RoundRecord], object]
"""Anything that takes a record."""
_NO_METRICS = {"step", "due_step", "rank", "ranks_per_worker", "total_steps", "time", "started"}


@dataclass(frozen=True)
class JsonLines:
    """Appends each record to the file ``path`` as a line of JSON, for ``consensus-opt report``.

    It creates the folders, and writes each line at once. What is not finite becomes null.
    """

    path: str | Path

    def __call__(self, record: RoundRecord) -> None:
        values = asdict(record)
        for name, value in values.items():
            if isinstance(value, float) and not math.isfinite(value):
                values[name] = None
        Path(self.path).parent.mkdir(parents=True, exist_ok=True)
        with open(self.path, "a") as file:
            file.write(json.dumps(values) + "\n")


class TensorBoard:
    """Writes each measurement to ``log_dir`` as the scalar ``consensus/NAME``."""

    def __init__(self, log_dir: str | Path) -> None:
        from torch.utils.tensorboard.writer import SummaryWriter

        self._writer = SummaryWriter(str(log_dir))

    def __call__(self, record: RoundRecord) -> None:
        for name, value in asdict(record).items():
            if isinstance(value, (int, float)) and name not in _NO_METRICS:
                self._writer.add_scalar(f"consensus/{name}", value, record.step)
        self._writer.flush()


def tell(sink: Sink, record: RoundRecord) -> None:
    """Pass a record to a sink; turn its errors (a full disk) into warnings."""
    try:
        sink(record)
    except Exception as error:  # the other ranks wait for this one
        warn(
            f"telemetry {sink!r} raised {type(error).__name__}: {error}; training goes on, and the "
            "record of a round is missing there",
            stacklevel=3,
            category=RuntimeWarning,
        )


def as_sinks(telemetry: Sink | Sequence[Sink] | None) -> tuple[Sink, ...]:
    """Return the sinks as a tuple; raise ``TypeError`` if one cannot be called."""
    if telemetry is None:
        return ()
    sinks = tuple(telemetry) if isinstance(telemetry, Sequence) else (telemetry,)
    if not all(map(callable, sinks)):
        raise TypeError(
            f"telemetry takes callables that accept a RoundRecord, and got {telemetry!r}; "
            "write telemetry=JsonLines('rounds.jsonl') or telemetry=records.append"
        )
    return sinks
