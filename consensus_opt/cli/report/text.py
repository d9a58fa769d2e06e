"""The report's sentences: what ran, the findings, and what to change."""

import re
from collections.abc import Iterator
from statistics import mode
from textwrap import TextWrapper

import numpy as np

from consensus_opt.cli.report import fit, waiting
from consensus_opt.cli.report.run import Run, steps_of
from consensus_opt.cli.report.words import Finding, listed
from consensus_opt.cli.units import scaled
from consensus_opt.worker.log.summary import advice_on_distance, end_of_control, measurement
from consensus_opt.worker.log.wording import counted, percent

_PHASES = 3
"""A run has a phase before control, one with it, and one after it."""
_INDENT = 11
_WRAPPER = TextWrapper(
    88, subsequent_indent=" " * _INDENT, break_on_hyphens=False, break_long_words=False
)


def title(run: Run) -> str:
    """Return the method and its workers."""
    if not run.method:
        return "An earlier release's run"
    workers, size = run.rounds["workers"], run.rounds["ranks_per_worker"][-1]
    who = counted(np.nanmax(workers), "simulated worker" if run.is_simulated else "worker")
    if np.nanmin(workers) < np.nanmax(workers):
        who = f"{np.nanmin(workers):,.0f} to {who}"
    return f"{run.method}, {who}" + f" of {size:.0f} ranks" * bool(size > 1)


def report(run: Run, notes: list[str]) -> str:
    """Return the whole text; ``notes`` are those about the files."""
    latest = run.since_last_change()
    found = [_distance(latest), traffic(run), *fit.findings(run), *waiting.findings(run)]
    advice = [finding.advice for finding in found if finding.advice]
    decisions = [("Decision", str(line)) for line in run.rounds["decision"] if line]
    notes = [*_changes(run), *notes, *run.notes]
    blocks = [
        [("Run", _summary(run)), *(("Note", note) for note in notes)],
        decisions,
        [(finding.topic, finding.text) for finding in found],
        [("Change", line) for line in advice or ["These figures suggest no change."]],
    ]
    return "\n\n".join(
        "\n".join(_paragraph(*entry) for entry in block) for block in blocks if block
    )


def _paragraph(topic: str, text: str) -> str:
    text = re.sub(r"(?<=\d) (?=[munkMGT]?[sB]\b)", "\0", text)  # a number stays with its unit
    return _WRAPPER.fill(f"{topic}:".ljust(_INDENT) + text).replace("\0", " ")


def _summary(run: Run) -> str:
    rounds, last = run.rounds, run.rounds[-1]
    text = f"{title(run)}: {counted(len(rounds), 'round')}"
    if (seconds := rounds["seconds"].sum()) > 0:
        text += f" in {scaled(seconds, 's')}"
    total = last["total_steps"]
    text += f", from step {rounds['step'][0]:,.0f} to {run.last_step:,.0f}"
    text += f" of {total:,.0f}" if total > 0 else ""
    if run.is_simulated:
        return f"{text}."
    whose = listed([*run.ranks], 2) if len(run.ranks) <= 2 else f"{len(run.ranks):,} ranks"
    return f"{text}. The records come from {whose}."


def _changes(run: Run) -> Iterator[str]:
    if len(methods := run.method_changes):
        phrases = [f"to {change['new_method']} by step {change['step']:,.0f}" for change in methods]
        yield f"The job began with {run.rounds['method'][0]}, and changed {listed(phrases)}."
    if len(workers := run.changes):
        phrases = [
            f"to {change['workers']:,.0f} at step {change['step']:,.0f}" for change in workers
        ]
        yield f"The number of workers changed {listed(phrases)}. Each change renumbers the ranks."
    if len(methods) or len(workers):
        yield "The distance and the straggler below are those since the last change."


def _distance(run: Run) -> Finding:
    """Say what was measured last, and judge the distance as the log's summary does."""
    rounds = run.rounds
    figures = {}
    for name in "distance", "radius", "quantization_error":
        if len(measured := rounds[rounds[name] > 0]):
            figures[name] = measured[name][-1]
    if len(measured := rounds[rounds["distance"] > 0]) and measured["target"][-1] > 0:
        figures["target"] = measured["target"][-1]
    last = rounds[-1]
    figures["target_radius"] = last["push"] / last["pull"] if last["pull"] > 0 else 0.0
    text = measurement(figures) or "These rounds measured no distance above 0."
    for phase in run.phases[:_PHASES]:
        steps = phase.rounds["step"]
        kind = "With" if phase.is_controlled else "Without"
        text += f" {kind} control, from step {steps[0]:,.0f} to {steps[-1]:,.0f}, its median was"
        text += f" {np.median(phase.rounds['distance']):.3g}."
    controlled = rounds[(rounds["target"] > 0) & np.isfinite(rounds["distance"])]
    if not len(controlled):
        return Finding("Distance", text)
    ratios = controlled["distance"] / controlled["target"]
    if run.phases and not run.phases[-1].is_controlled:
        end = controlled[-1]
        text += f" {end_of_control(end['step'], end['distance'], end['target'])}"
    subject = "Under control, the" if run.phases else "The"
    text += f" {subject} median distance was {percent(np.median(ratios))} of the target."
    limit = mode([*filter(None, controlled["limit"])] or [""])
    advice = "" if run.is_auto else advice_on_distance(ratios.tolist(), limit)
    return Finding("Distance", text, advice)


def sender(run: Run) -> str:
    """Return whose bytes ``run.rounds`` holds."""
    ranks = run.rounds["rank"]
    if run.is_simulated:
        return "all workers together"
    return f"rank {ranks[0]:.0f}" if (ranks == ranks[0]).all() else "a rank"


def traffic(run: Run) -> Finding:
    """Say what was sent, beside an all-reduce of the gradients in every step."""
    rounds = run.rounds
    sent, ddp = rounds["bytes_sent"].sum(), rounds["ddp_step_bytes"] @ steps_of(rounds)
    ddp -= rounds["ddp_step_bytes"][-1] * (rounds["step"][-1] - run.last_step)
    text = f"{sender(run).capitalize()} sent {scaled(sent, 'B')}"
    if ddp > 0:
        text += f", {percent(sent / ddp)} of the {scaled(ddp, 'B')} that DDP would have sent"
    return Finding("Bytes", f"{text}. The log's summary also counts what is sent between rounds.")
