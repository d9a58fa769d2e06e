"""What averaging gradients costs on a network, and what local SGD saves: ``plan --workers``.

A ring all-reduce of b bytes over n workers takes ``2 (n - 1) (latency + b / n / bandwidth)``. So
does a round, which comes less often, and runs while the workers compute.

Source: Patarasuk & Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations",
2009.
"""

from __future__ import annotations

import math

from consensus_opt.cli.units import scaled
from consensus_opt.deprecation import moved

_WORTH_IT = 0.05
"""Fraction of the time that communication has to cost for local SGD to be recommended."""

_KNOWN = """\
What is known about accuracy, from trainings that waited for their rounds:
- DPPF, with the paper's strengths: ResNet-50 on ImageNet with up to 8 GPUs has a test error of
  23.07%, which is lower than with averaged gradients (Dimlioglu & Choromanska, UAI 2026).
- quadratic_sync(0.0175): ViT-B on ImageNet with 64 GPUs takes 5.5 h instead of 8.6 h, and is 0.84
  points better (Gu et al., ICLR 2024).
- local_sgd: a fixed period costs accuracy at scale; slowmo wins some of it back (Ortiz et al.,
  "Trade-offs of Local SGD at Scale", 2021)."""


def plan(communication: float, step: float) -> str:
    """Say what to use instead of an all-reduce, given its seconds and those of a step without."""
    now = step + communication
    lost = (
        f"Averaging gradients costs up to {communication / now:.0%} of the time: "
        f"{scaled(communication, 's')} in a step of {scaled(now, 's')}."
    )
    if communication < _WORTH_IT * now:
        return f"{lost}\nKeep it: there is little to win."
    steps = min(64, math.ceil(communication / step))  # steps that a round is in flight
    period = max(4, steps)
    option = "overlap=True" if steps <= 1 else f"delay={steps}"
    then = max(step, communication / period)
    return f"""{lost}
A part of that can overlap with the backward pass. This line averages parameters instead, every
{period} steps, while the GPUs compute:

    optimizer = ConsensusOptimizer(optimizer, local_sgd(period={period}, {option}), model=model)

A step then takes {scaled(then, "s")}: training is up to {now / then:.1f} times as fast.
That counts steps, not loss: local SGD needs more steps than DDP, above all with a long delay.

{_KNOWN}"""


__getattr__ = moved(__name__, all_reduce_seconds="consensus_opt._auto.estimates.all_reduce_seconds")
