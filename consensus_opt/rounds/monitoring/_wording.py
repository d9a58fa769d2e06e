"""The sentences of the start line and of the summary, as pure functions of a run's totals."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from statistics import median
from typing import NamedTuple

from quantiphy import Quantity

from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import as_call
from consensus_opt.rounds.monitoring._job import JobDescription
from consensus_opt.rounds.monitoring._rescaled import Rescaled, listed

LINK_REMEDY = "longer steps hide more, as with larger batches or gradient accumulation"
_USUAL_ERRORS = {2: "40%", 4: "11%", 8: "0.6%"}
"""The quantization error of normally distributed gradients, by their bits."""
_HEALTHY = 2.5
"""A multiple of the target. Control itself allows up to ``BLOCKING_TARGET ** 2``, or 2.25."""


class Summary(NamedTuple):
    """The totals of one process.

    Attributes:
        figures: What ``ConsensusOptimizer.summary`` returns.
        first_clock: The number of steps before this process began.
        exchanges: The number of exchanges in all rounds.
        are_identical: Whether the workers were identical all the time.
        gradient_bits: The bits of a quantized gradient.
        ddp_step_bytes: The bytes of one all-reduce of the gradients.
        first_step_bytes: The gradients that DDP or FSDP itself has sent in the first step.
        broadcast_bytes: The parameters and buffers that DDP has broadcast.
        final_average_bytes: The bytes of the average in the last step.
        changes: How often the job has changed its method.
        change_bytes: The bytes of the averages that these changes needed.
        measured_at: The step of the distance, unless that is the last round's.
        over_target: The distance divided by its target, in the latest rounds.
        limit: The argument that kept control from sending more when the distance was measured.
        rescaled: The changes of the optimizer's settings.
        difference: Sentences on workers that should be identical, and are not.
        choices: The methods that ``auto()`` has chosen, each with its step.
    """

    figures: dict[str, float]
    first_clock: int
    exchanges: int
    are_identical: bool
    gradient_bits: int | None
    ddp_step_bytes: int
    first_step_bytes: int
    broadcast_bytes: int
    final_average_bytes: int
    changes: int
    change_bytes: int
    measured_at: int | None
    over_target: tuple[float, ...]
    limit: str | None
    rescaled: Rescaled
    difference: str
    choices: tuple[str, ...] = ()

    def text(self) -> str:
        """Return the summary as one line."""
        parts = self._sent(), *self._sent_by_ddp(), *self._results(), self.difference
        return " ".join(filter(None, parts))

    def _sent(self) -> str:
        found = self.figures
        rounds = int(found["rounds"])
        text = f"Since step {self.first_clock}, this" if self.first_clock else "This"
        text += f" process sent {_size(found['bytes_sent'])}"
        if ddp := found["ddp_bytes"]:
            text += f" ({found['bytes_sent'] / ddp:.1%} of DDP's {_size(ddp)})"
        text += f" in {_counted(rounds, 'step' if self.are_identical else 'round')}"
        if self.exchanges != rounds:
            text += f" with {_counted(self.exchanges, 'exchange')}"
        return f"{text}, and spent {found['wait_share']:.1%} of its time waiting for communication."

    def _sent_by_ddp(self) -> Iterator[str]:
        if averaged := self.figures.get("gradient_bytes"):
            text = f"Gradients that were still averaged between workers took {_size(averaged)}"
            yield text + (", all in the first step." if averaged <= self.first_step_bytes else ".")
        passes = round(self.first_step_bytes / self.ddp_step_bytes) if self.ddp_step_bytes else 1
        if passes > 1 and not self.are_identical:
            yield (
                f"DDP's figure counts one all-reduce per step, and the first step had {passes}, as "
                "when a script accumulates without no_sync(). At that rate DDP would have sent "
                f"{_size(passes * self.figures['ddp_bytes'])}."
            )
        if broadcast := self.broadcast_bytes:
            yield f"In addition, DDP broadcast {_size(broadcast)} of parameters and buffers."

    def _results(self) -> Iterator[str]:
        found = self.figures
        if self.choices:
            yield f"auto() chose {listed(list(self.choices))}."
        if self.changes and (self.change_bytes or not self.choices):
            cost = f", which took another {_size(self.change_bytes)}" if self.change_bytes else ""
            yield f"It made {_counted(self.changes, 'change')} of the method{cost}."
        if changes := self.rescaled.changes("up to "):
            yield f"Rescaling {listed(list(changes.values()))}."
        if "distance" in found:
            when = "" if self.measured_at is None else f" at step {self.measured_at}"
            target = f", and its target was {found['target']:.3g}" if "target" in found else ""
            yield f"The consensus distance{when} was {found['distance']:.3g}{target}."
            yield self._verdict()
        if "push" in found:
            yield f"The last push was {found['push']:.3g}."
        if final := self.final_average_bytes:
            yield f"The final average took another {_size(final)}, and made the workers equal."
        if (error := found.get("quantization_error")) is not None:
            yield f"The quantization error was {error:.1%} of the gradient's norm."
            if (usual := _USUAL_ERRORS.get(self.gradient_bits or 0)) is not None:
                yield f"About {usual} is usual with {self.gradient_bits} bits."

    def _verdict(self) -> str:
        if not self.over_target:
            return "No target was set for it, so it cannot be judged."
        ratio = median(self.over_target)
        rounds = _counted(len(self.over_target), "round")
        usually = f"over the last {rounds} its median was {ratio:.2g} times the target"
        if ratio <= _HEALTHY:
            return f"That is healthy: {usually}, and up to {_HEALTHY} times is normal."
        remedy = f"raise the limit {self.limit}" if self.limit else "compare the two in a short run"
        remedy = LINK_REMEDY if is_link(self.limit) else remedy
        return f"That is too far: {usually}. The model may end worse than DDP's; {remedy}."


def is_link(limit: str | None) -> bool:
    """Tell whether the ``limit`` of a record is the link's budget, however it is spelled."""
    return "link" in (limit or "")


def start_line(job: JobDescription) -> str:
    """Return the sentences that announce a method."""
    ranks = _counted(job.ranks_per_worker, "rank")
    chosen = ", chosen by auto()" if _is_chosen(job.method) else ""
    text = (
        f"Training starts on {_counted(job.workers, 'worker')} of {ranks} "
        f"(backend {job.backend}) with {named(job.method)}{chosen}."
    )
    if job.method.gradient_bits and job.workers > 1:
        text += f" The workers send their gradients in {job.method.gradient_bits} bits."
    return text


def _counted(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def _size(number: float) -> str:
    return Quantity(number, "B").render(prec=2)


def named(method: Method) -> str:
    """Return a method as ``--method`` takes it; what ``auto()`` has chosen stands by itself."""
    return as_call(replace(method, auto=None) if _is_chosen(method) else method)


def _is_chosen(method: Method) -> bool:
    return method.auto is not None and method.auto.decision is not None
