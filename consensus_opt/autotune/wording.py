"""The line in which ``auto()`` says what it has measured, and what follows from that."""

import math

from quantiphy import Quantity

from consensus_opt.advice import advice
from consensus_opt.autotune.climb import Climb, Seen
from consensus_opt.autotune.ladder import FP32_BYTES, Rung
from consensus_opt.autotune.optimizers import RISKS


def measured(climb: Climb, seen: Seen, params: int, present: Rung) -> str:
    """Name the link, the times of the window that has just ended, and those of other rungs."""
    bandwidth = _scaled(8 * climb.link.bandwidth, "bit/s")
    link = f"a link of {bandwidth} with a round trip of {_scaled(2 * climb.link.latency, 's')}"
    timing = seen.timing
    if timing is None:
        return f"has measured {_scaled(seen.elapsed, 's')} since its setup, and {link}"
    text = (
        f"has measured steps of {_scaled(timing.seconds, 's')} that compute for "
        f"{_scaled(timing.computed, 's')}, and {link} "
        f"(link {FP32_BYTES * params / climb.link.bandwidth / timing.computed:.3g})"
    )
    others = [
        f"{name} {_scaled(each.timing.seconds, 's')}"
        for name, each in climb.trials.items()
        if name != present.name and each.link.bandwidth == climb.link.bandwidth
    ]
    return f"{text}; other steps took: {', '.join(others)}" if others else text


def of_data(cosine: float | None, risk: str) -> str:
    """Give the verdict on the workers' data, if there is one."""
    if cosine is None:
        return ""
    verb = "differ" if risk == "data" else "are alike"
    return f"; the workers' data {verb} (a cosine of {cosine:.2f})"


def of_risk(risk: str, max_gap: float) -> str:
    """Say why the ladder ends with identical workers, and how to accept the risk."""
    gap, reason = RISKS[risk]
    if math.isinf(gap):
        return f"The workers stay identical, because {reason}."
    if gap <= max_gap:
        return ""
    call = f"auto(max_gap={gap:g})"
    how = advice(call, f"--method '{call}'")
    return (
        f"The workers stay identical, because {reason}: {how} allows local steps, and may end "
        f"{gap:g} above DDP's loss."
    )


def _scaled(value: float, unit: str) -> str:
    return Quantity(value, unit).render(prec=2)
