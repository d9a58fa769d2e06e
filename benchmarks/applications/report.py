"""The two tables of the applications: their steps' times, and their losses."""

import math
from collections.abc import Sequence
from statistics import fmean, stdev

from benchmarks.applications.jobs import PLAIN
from benchmarks.applications.programs import APPLICATIONS, DPPF, GOSSIP, REPEATS, STREAMING, TIMM
from benchmarks.common.report import markdown, spread
from benchmarks.common.store import Run, select

_TIMES = (
    "application",
    "Mbit/s",
    "seconds per plain step: no limit; behind the link",
    "with streaming: prefix; our lines",
    "gain of the prefix",
    "prefix ÷ our lines",
)
_LOSSES = ("application", "steps", "plain", "streaming by our lines", "streaming", "DPPF", "gossip")


def tables(runs: Sequence[Run]) -> list[str]:
    """Return the table of step times, and that of held-out losses."""
    times, losses = [], []
    for application in APPLICATIONS:
        own = select(runs, application=application.name)
        if select(own, edited=True):
            times.append([application.title, *_times(own)])
        if own:
            losses.append([application.title, *_losses(own)])
    return [markdown(_TIMES, times), markdown(_LOSSES, losses)]


def seeds(runs: Sequence[Run]) -> str:
    """Return a sentence on the prefix's loss minus that of our lines, if several seeds have run."""
    gaps = []
    for application in (TIMM, *REPEATS):
        own = select(runs, application=application.name, method=STREAMING, resumed=False)
        by_edited = {run["edited"]: run["loss"] for run in own}
        if len(by_edited) == 2:
            gaps.append(by_edited[False] - by_edited[True])
    if len(gaps) < 2:
        return ""
    return (
        f"Over {len(gaps)} seeds of timm's ViT, the loss with the prefix minus that with our lines "
        f"was {spread(gaps, 3)}."
    )


def ratio(first: Sequence[float], second: Sequence[float]) -> str:
    """Return the ratio of the means of paired times, with its standard error."""
    value = fmean(first) / fmean(second)
    residuals = [one - value * other for one, other in zip(first, second, strict=True)]
    error = stdev(residuals) / math.sqrt(len(residuals)) / fmean(second)
    return f"{value:.3f} ± {error:.3f}"


def _times(runs: Sequence[Run]) -> list[str]:
    (plain,) = select(runs, method=PLAIN)
    (unedited,) = select(runs, method=STREAMING, edited=False, resumed=False)
    (edited,) = select(runs, edited=True)
    step = fmean(unedited["turns"])
    return [
        f"{8 * plain['bandwidth'] / 1e6:.0f}",
        f"{plain['unlimited_step']:.2f}; {plain['limited_step']:.2f}",
        f"{step:.2f}; {fmean(edited['turns']):.2f}",
        f"**{plain['limited_step'] / step:.1f}**",
        ratio(unedited["turns"], edited["turns"]),
    ]


def _losses(runs: Sequence[Run]) -> list[str]:
    (plain,) = select(runs, method=PLAIN)
    cells = [[plain], select(runs, edited=True)]
    cells += [select(runs, method=method, edited=False) for method in (STREAMING, DPPF, GOSSIP)]
    return [str(plain["steps"]), *(" ".join(map(_loss, cell)) for cell in cells)]


def _loss(run: Run) -> str:
    return f"({run['loss']:.2f})" if run["resumed"] else f"{run['loss']:.2f}"
