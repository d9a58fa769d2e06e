"""The words in which ``auto()`` says what it has measured."""

from consensus_opt.gradient_sync.auto.candidates import FP32_BYTES
from consensus_opt.gradient_sync.auto.choice import Chooser
from consensus_opt.methods.description.calls import as_call
from consensus_opt.worker.log.wording import duration, speed


def measured(chooser: Chooser) -> str:
    """Describe the measurements behind a choice, and the ``auto(link=)`` that matches them."""
    conditions = chooser.conditions
    assert conditions is not None
    bandwidth, latency = conditions.link
    link = FP32_BYTES * conditions.values / bandwidth / chooser.step
    text = (
        f"has measured {speed(bandwidth)}, a round trip of {duration(2 * latency)} and steps that "
        f"compute for {duration(chooser.step)}, which is link {link:.3g}."
    )
    trials = [
        f"{duration(times.seconds)} with {as_call(candidate.method)}"
        for candidate, times in chooser.trials.items()
    ]
    return f"{text} Steps took {', and '.join(trials)}." if trials else text
