"""What the records say of the consensus distance, judged as the log's summary judges it."""

from statistics import mode

import numpy as np

from consensus_opt.cli.report.run import Run
from consensus_opt.cli.report.words import Finding, percent
from consensus_opt.rounds.monitoring import summary


def finding(run: Run) -> Finding:
    """Return what the method has measured last, and how well it has kept its target."""
    rounds = run.rounds
    figures = {}
    for name in "distance", "target", "radius", "quantization_error":
        if len(measured := rounds[rounds[name] > 0]):
            figures[name] = measured[name][-1]
    last = rounds[-1]
    figures["target_radius"] = last["push"] / last["pull"] if last["pull"] > 0 else 0.0
    text = summary.measurement(figures) or "These rounds measured no distance above 0."
    controlled = rounds[(rounds["target"] > 0) & np.isfinite(rounds["distance"])]
    if not len(controlled):
        return Finding("Distance", text)
    ratios = controlled["distance"] / controlled["target"]
    text += f" The median distance was {percent(np.median(ratios))} of the target."
    limit = mode([*filter(None, controlled["limit"])] or [""])
    advice = "" if run.is_auto else summary.advice_on_distance(ratios.tolist(), limit)
    return Finding("Distance", text, advice)
