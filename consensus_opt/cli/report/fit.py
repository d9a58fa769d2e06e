"""Tells whether DPPF has pushed a model that underfits, which its regularization harms."""

import numpy as np

from consensus_opt.cli.report.run import Run
from consensus_opt.cli.report.words import Finding
from consensus_opt.worker.log.wording import percent

_UNDERFITS = 0.5
"""A model underfits if its loss stays above this share of its start; a fitted loss nears 0."""
_PARTS = 10
"""The loss is noisy, so the run is cut into this many parts, and it is averaged in each."""
_NEAR_AN_END = 0.1
"""The records have to come within this share of the training's length of its start and its end."""
_RISK = "The push helps only a model that overfits"


def findings(run: Run) -> list[Finding]:
    """Judge the training loss of a run that has pushed its workers."""
    rounds = run.rounds
    if not (rounds["push"] > 0).any():
        return []
    known = rounds[np.isfinite(rounds["loss"])]
    if not len(known):
        text = (
            f"{_RISK}, and these records have no loss to check that. In a script of your own, "
            "call optimizer.report_loss(loss) before each step."
        )
        return [Finding("Fit", text)]
    total = np.fmax(rounds["total_steps"][-1], run.last_step)
    has_start = known["round"][0] <= 2 or known["step"][0] <= _NEAR_AN_END * total
    has_end = known["step"][-1] >= (1 - _NEAR_AN_END) * total
    first = known["loss"][0]
    lowest = min(part.mean() for part in np.array_split(known["loss"], min(_PARTS, len(known))))
    text = f"The training loss began at {first:.3g}, and was {lowest:.3g} at its lowest"
    if not (has_start and has_end and len(known) >= _PARTS):
        return [Finding("Fit", f"{text}. {_RISK}, which only the records of a whole run show.")]
    if first <= 0 or lowest < 0:
        return [Finding("Fit", f"{text}. {_RISK}, which a loss below 0 does not show.")]
    text += f", or {percent(lowest / first)} of that."
    if lowest <= _UNDERFITS * first:
        return [Finding("Fit", text)]
    advice = (
        "DPPF pushes a model that seems to underfit, because its training loss has not even "
        f"halved. {_RISK}, and can cost any other several points of accuracy. Compare with "
        "local_sgd at the same period, or train for longer."
    )
    return [Finding("Fit", text, advice)]
