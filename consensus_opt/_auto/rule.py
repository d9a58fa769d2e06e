"""The one rule by which ``auto()``, ``plan`` and ``check`` choose a method.

It leaves out the methods that may end too far above DDP's loss, and takes the simplest of the
others that is nearly as fast as the fastest. It is a pure function of what was measured.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

from consensus_opt._auto import prices
from consensus_opt._auto.estimates import QUANTIZED, Cluster, choose, estimate
from consensus_opt._auto.optimizers import RISKS
from consensus_opt._auto.option import Option
from consensus_opt.methods import Method, recipes
from consensus_opt.methods.method import EXACT_BITS

_FOR_AUTO = {"exact_mean": False, "delay": 1}
"""Evaluations send no model in fp32, and each round is applied in time to show the link."""

EXACT = f"quantized_gradients(bits={EXACT_BITS})"
"""The call with which ``auto()`` follows the baseline of ``plan``."""


class Workload(NamedTuple):
    """What a job computes.

    Attributes:
        params: The number of trained parameters.
        step: The seconds of a step without a network.
        kind: The kind of optimizer, as in ``prices.PRICES``.
        risk: The name of what speaks against local steps, as in ``RISKS``.
    """

    params: int
    step: float
    kind: str
    risk: str = ""


class Verdict(NamedTuple):
    """All options, the baseline first, and the best of them.

    Attributes:
        faster: What the rule would choose with ``larger_gap``, if its steps are clearly shorter.
    """

    options: list[Option]
    best: Option
    faster: Option | None = None
    larger_gap: float = 0.0

    @property
    def saving(self) -> float:
        """The share of a step's time that the faster option would save."""
        return 1 - self.faster.seconds / self.best.seconds if self.faster else 0.0


def decide(
    cluster: Cluster, workload: Workload, max_gap: float, is_possible: Callable[[Option], bool]
) -> Verdict:
    """Choose among the possible options, and find what a larger gap in the loss would save."""
    risk = RISKS[workload.risk].gap

    def verdict(gap: float) -> Verdict:
        found = estimate(cluster, workload.params, workload.step, workload.kind, gap)
        found = [
            each._replace(risk=max(each.risk, risk)) if each.tolerance else each for each in found
        ]
        found = [each for each in found if is_possible(each) and each.risk < math.inf]
        found = [each for each in found if not (each.never_blocks and workload.risk)]
        return Verdict(found, choose(found, workload.kind, gap))

    own = verdict(max_gap)
    larger_gap = math.ceil(round(100 * verdict(math.inf).best.counted_gap, 6)) / 100
    faster = verdict(larger_gap).best
    if larger_gap > max_gap and faster.seconds < prices.WORTH_IT * own.best.seconds:
        return own._replace(faster=faster, larger_gap=larger_gap)
    return own


def suits_auto(option: Option) -> bool:
    """Tell whether a running job can change to an option; it has no all-reduce in fp16."""
    return "fp16" not in option.name


def call_of(option: Option, max_bytes: int | None = None) -> tuple[Method, str]:
    """Return the method with which ``auto()`` follows an option, and the call that makes it.

    ``max_bytes`` takes the place of a budget that the job would measure.
    """
    if option.name == QUANTIZED:
        return recipes.quantized_gradients(), QUANTIZED
    if option.tolerance is None:
        return recipes.quantized_gradients(EXACT_BITS), EXACT
    arguments = {**option.arguments, **_FOR_AUTO}
    if option.is_low_rank:
        del arguments["delay"]
    if max_bytes is not None:
        arguments["max_bytes"] = max_bytes
        del arguments["min_share"]
    listed = ", ".join(f"{name}={value!r}" for name, value in arguments.items())
    method = recipes.controlled_streaming(**arguments)  # type: ignore[arg-type]
    return method, f"controlled_streaming({listed})".replace("'", '"')
