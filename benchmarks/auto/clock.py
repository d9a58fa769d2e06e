"""Unedited scripts under `consensus-opt run`: `auto` beside named methods, by the clock."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import NamedTuple

from benchmarks import network
from benchmarks.common import report
from benchmarks.common.store import Run, select
from benchmarks.real_size import jobs, measures
from benchmarks.real_size.jobs import TASKS, Job

AUTO, DDP = "auto", ""
_QUANTIZED = "quantized_gradients()"
_STREAMING = "controlled_streaming(exact_mean=False, max_exchanges=0)"
_TOLERANT = "controlled_streaming(exact_mean=False, tolerance=3)"
_LOW_RANK = 'controlled_streaming(compress="low_rank", max_bytes="link", exact_mean=False)'
_NAMED = {0.5: [DDP], 3: [_STREAMING], 30: [_STREAMING], 300: [_LOW_RANK]}
"""For each link, the named method that was fastest among those that kept the loss."""
_FURTHER = {0.5: [_QUANTIZED], 3: [_QUANTIZED], 30: [_LOW_RANK, _TOLERANT], 300: []}
"""Only the GPT is cheap enough for the runners-up."""
SHORTENED = {
    "gpt": Job("gpt", "torchrun", "fp32", 0, length=0.25),
    "resnet": Job("resnet", "torchrun", "fp32", 0, flags="--stop-after 2", length=0.3),
    "vit": Job("vit", "torchrun", "fp32", 0, flags="--stop-after 2", length=0.45),
}
"""Their first epoch holds the start of `auto`, and is left out of the times."""
WHOLE = [
    Job(task, "torchrun", "fp32", 0, prefix=f"auto(link={link})")
    for task, link in (*product(("gpt", "resnet"), (30, 300)), ("vit", 300))
]
"""These give the losses. They are not timed, so their link is given.

At link 30, ViT-B gets rounds that never block, whose loss `benchmarks.real_size` has."""


class Heat(NamedTuple):
    """The jobs of one task behind one link, whose times are compared."""

    task: str
    link: float

    @property
    def job(self) -> Job:
        """Where a few per cent decide, one epoch is too short for the noise of the cores."""
        is_close = self.link < 1 and self.task != "vit"
        return replace(SHORTENED[self.task], flags="") if is_close else SHORTENED[self.task]

    @property
    def methods(self) -> list[str]:
        return [AUTO, *_NAMED[self.link], *(_FURTHER[self.link] if self.task == "gpt" else ())]


HEATS = [Heat(task, link) for task in SHORTENED for link in _NAMED]


def pace(task: str) -> Job:
    """Return the job without a network, whose step sets the bandwidths."""
    return replace(SHORTENED[task], launcher="python", method=jobs.NO_NETWORK)


def run(heat: Heat, alone: Run, cache: Path) -> list[Run]:
    """Run the jobs of a heat, on idle cores; `alone` is the run of `pace`."""
    seconds = heat.link * measures.step_seconds(alone)
    mbit = round(8e-6 * network.bandwidth_for(4 * TASKS[heat.task].parameters, seconds), 2)
    timed = [replace(heat.job, mbit=mbit, prefix=each) for each in heat.methods]
    return [each | {"link": heat.link} for each in jobs.run_in_turns(timed, cache)]


def _short(call: str) -> str:
    """Return the argument that sets a call of `controlled_streaming` apart, or else the call."""
    for argument in (
        'compress="low_rank"',
        'max_bytes="link"',
        "max_exchanges=0",
        r"tolerance=[\d.]+",
    ):
        if found := re.search(argument, call):
            return f"`{found[0]}`"
    return f"`{call.replace('exact_mean=False, delay=1', '')}`"


def choices(run: Run) -> str:
    """Return the methods that `auto` has chosen."""
    found = (re.search(r"chooses --method '(.*?)'", line) for line in run["decisions"])
    return ", then ".join(_short(each[1]) for each in found if each)


def times(runs: Sequence[Run]) -> str:
    """Return the step of `auto` over that of the best named method, and what its start costs."""
    rows = []
    for heat in HEATS:
        found = select(runs, task=heat.task, link=heat.link)
        if not found:
            continue
        own, *named = found
        best = min(named, key=measures.step_seconds)
        bandwidth = own["mbit"] * 1e6 / 8 * network.PAYLOAD
        alone = 4 * TASKS[heat.task].parameters / bandwidth / heat.link
        step = measures.step_seconds(own)
        start = (own["training"][0] - Job.of(own).iterations * step) / alone
        name = _short(best["prefix"]) if best["prefix"] else "DDP"
        ratios = f"{step / measures.step_seconds(best):.2f}", f"{start:.0f}"
        rows.append([TASKS[heat.task].model, f"{heat.link:g}", choices(own), name, *ratios])
    headings = "task", "link", "`auto` chose", "the fastest named method"
    figures = "step ÷ that method's", "the start, in steps"
    return report.markdown([*headings, *figures], rows)


def losses(runs: Sequence[Run], baselines: Sequence[Run]) -> str:
    """Return the losses of whole jobs; `baselines` are the runs of `benchmarks.real_size`."""
    rows = []
    for job in WHOLE:
        for own in (each for each in runs if Job.of(each) == job):
            (ddp, *_) = select(
                baselines, task=job.task, method="fp32", seed=job.seed, flags="", length=1
            )
            gaps = f"{own['loss'] - ddp['loss']:+.3f}", f"{own['test'] - ddp['test']:+.1f}"
            rows.append([TASKS[job.task].model, f"`{job.prefix}`", choices(own), *gaps])
    return report.markdown(["task", "method", "it chose", "loss minus DDP's", "points"], rows)
