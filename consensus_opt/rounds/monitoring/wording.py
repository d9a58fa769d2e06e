"""The start line, and the words that the log's lines share."""

from dataclasses import replace

from quantiphy import Quantity

from consensus_opt.methods import Method
from consensus_opt.methods.description.calls import as_call
from consensus_opt.rounds.monitoring.job import JobDescription

LINK_REMEDY = "longer steps hide more, as with larger batches or gradient accumulation"


def is_link(limit: str | None) -> bool:
    """Tell whether the ``limit`` of a record is the link's budget, however it is spelled."""
    return "link" in (limit or "")


def remedy_for(limit: str | None) -> str:
    """Return what brings the distance back to its target, given the ``limit`` of a record."""
    if is_link(limit):
        return LINK_REMEDY
    return f"raise the limit {limit}" if limit else "compare the two in a short run"


def start_line(job: JobDescription) -> str:
    """Return the sentences that announce a method."""
    ranks = _counted(job.ranks_per_worker, "rank")
    text = (
        f"Training starts on {_counted(job.workers, 'worker')} of {ranks} "
        f"(backend {job.backend}) with {announced(job.method)}."
    )
    if job.method.gradient_bits and job.workers > 1:
        text += f" The workers send their gradients in {job.method.gradient_bits} bits."
    return text


def _counted(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def size_of(number: float) -> str:
    """Return a number of bytes with its unit."""
    return Quantity(number, "B").render(prec=2)


def named(method: Method) -> str:
    """Return a method as ``--method`` takes it; what ``auto()`` has chosen stands by itself."""
    return as_call(replace(method, auto=None) if _is_chosen(method) else method)


def announced(method: Method) -> str:
    """Return that name, and who has chosen the method."""
    return named(method) + ", chosen by auto()" * _is_chosen(method)


def _is_chosen(method: Method) -> bool:
    return method.auto is not None and method.auto.decision is not None
