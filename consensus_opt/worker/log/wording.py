"""The start line, and the words that the log's lines share."""

from quantiphy import Quantity

from consensus_opt.methods.description.calls import as_call
from consensus_opt.worker.log.job import JobDescription

LINK_REMEDY = "longer steps hide more, as with larger batches or gradient accumulation"
SCRIPT_REMEDY = (
    "The script's own collective calls hold the job up, as an all-reduce of its loss in every step "
    "does: each waits for all ranks, and behind the messages in flight. Make them less often."
)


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
    ranks = counted(job.ranks_per_worker, "rank")
    text = (
        f"Training starts on {counted(job.workers, 'worker')} of {ranks} "
        f"(backend {job.backend}) with {as_call(job.method)}."
    )
    if job.method.gradient_bits and job.method.auto is None and job.workers > 1:
        what = "their gradients" if job.method.low_rank is None else "factors of their gradients"
        text += f" The workers send {what} in {job.method.gradient_bits} bits."
    return text


def counted(number: float, noun: str) -> str:
    """Return "1 round" or "1,200 rounds"."""
    return f"{number:,.0f} {noun}{'s' * bool(number != 1)}"


def percent(share: float) -> str:
    """Return a share with the digits that its size needs: "45%", "3.2%", "0.94%"."""
    return f"{share:,.0%}" if share >= 0.1 else f"{100 * round(share, 5):.2g}%"


def size_of(number: float) -> str:
    """Return a number of bytes with its unit."""
    return Quantity(number, "B").render(prec=2)


def duration(seconds: float) -> str:
    """Return a time in seconds, or in hours if it is long."""
    return f"{_number(seconds)} s" if seconds < 3600 else f"{_number(seconds / 3600)} h"


def speed(bandwidth: float) -> str:
    """Format a bandwidth, which is given in bytes per second, in Mbit/s."""
    return f"{_number(8 * bandwidth / 1e6)} Mbit/s"


def _number(value: float) -> str:
    return f"{value:.3g}" if value < 100 else f"{value:,.0f}"
