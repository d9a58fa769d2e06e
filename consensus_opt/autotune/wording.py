"""The line in which ``auto()`` says what it has measured, and what follows from that."""

import math

from consensus_opt.advice import advice
from consensus_opt.autotune.climb import Climb, Seen
from consensus_opt.autotune.ladder import FP32_BYTES, Rung
from consensus_opt.autotune.optimizers import RISKS
from consensus_opt.rounds.monitoring.wording import duration, speed


def measured(climb: Climb, seen: Seen) -> str:
    """Name the link, and the steps of the window that has just ended."""
    steps = f" and steps of {duration(seen.timing.seconds)}" if seen.timing else ""
    return f"has measured a link of {speed(climb.link.bandwidth)}{steps}"


def of_times(climb: Climb, seen: Seen, params: int, present: Rung) -> str:
    """Give the figures behind a choice, with the value for ``auto(link=)``."""
    text = f"A round trip takes {duration(2 * climb.link.latency)}."
    if seen.timing is not None:
        link = FP32_BYTES * params / climb.link.bandwidth / seen.timing.computed
        text += f" Steps compute for {duration(seen.timing.computed)}, which is link {link:.3g}."
    others = [
        f"{name} {duration(each.timing.seconds)}"
        for name, each in climb.trials.items()
        if name != present.name and each.link.bandwidth == climb.link.bandwidth
    ]
    return f"{text} Other steps took: {', '.join(others)}." if others else text


def of_data(cosine: float | None, risk: str) -> str:
    """Give the verdict on the workers' data, if there is one."""
    if cosine is None:
        return ""
    verb = "differ" if risk == "data" else "are alike"
    return f"The workers' data {verb} (a cosine of {cosine:.2f})."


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
