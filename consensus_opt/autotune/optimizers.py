"""Tells for which optimizers and numbers of workers local steps have kept DDP's loss."""

import math
import re
from typing import Any, NamedTuple

from consensus_opt.rounds.extensions.trust_ratio import TrustRatio


class Risk(NamedTuple):
    """What speaks against local steps: about the gap in loss that they may cause, and why."""

    gap: float
    reason: str


RISKS = {
    "": Risk(0.0, ""),
    "overlap": Risk(0.0, ""),  # rounds that never block have not held the consensus distance
    "workers": Risk(0.05, "local steps ended above DDP's loss with so many workers"),
    "optimizer": Risk(0.1, "our benchmarks do not vouch for local steps with this optimizer"),
    "distance": Risk(0.3, "control could not hold the consensus distance"),
    "trust ratio": Risk(0.5, "local steps end far above DDP's loss with LARS"),
    "data": Risk(1.2, "the workers' data differ"),
    "memory": Risk(math.inf, "local steps need more memory than is free"),
    "route": Risk(math.inf, "this job cannot change to local steps"),
}
"""From the least to the worst. The gaps are those of ``benchmarks.quality``, rounded up."""
LASTING = "overlap", "distance", "data"
"""These risks are found at one moment, and hold for the rest of the job."""
_NAMES = {
    "Adam": "adam adamw adamax nadam radam fusedadam deepspeedcpuadam",
    "Muon": "muon lion lamb fusedlamb lars rmsprop adafactor adagrad adadelta shampoo soap",
    "SGD": "sgd nesterov asgd",
}
KINDS = {name: kind for kind, names in _NAMES.items() for name in names.split()}
"""The nearest measured kind, by an optimizer's name; Muon stands for others that normalize."""
_MOST_WORKERS = 32
_VOUCHED = re.compile(
    r"(fused|deepspeedcpu)?(adamw?|sgd)|nesterov|(singledevice)?muon(withauxadam)?"
)


def worst(*risks: str) -> str:
    """Return the worst of these names of risks."""
    return max(risks, key=list(RISKS).index, default="")


def risk_by_name(name: str, workers: int) -> str:
    """Return the risk of local steps, given the optimizer's name in small letters."""
    if name == "lars":
        return "trust ratio"
    if not _VOUCHED.fullmatch(name):
        return "optimizer"
    return "workers" if workers > _MOST_WORKERS else ""


def examine(optimizer: Any, workers: int) -> tuple[str, str]:
    """Return the kind of an optimizer, and the risk of local steps with it.

    A subclass that inherits its step counts as its base. A trust ratio that neither names nor
    settings reveal is found later, in the first updates.
    """
    names = []
    for each in type(optimizer).__mro__:
        names.append(each.__name__.lower())
        if _has_own_step(each):
            break
    name = next(filter(_VOUCHED.fullmatch, names), names[0])
    risk = "trust ratio" if TrustRatio(optimizer).is_found else risk_by_name(name, workers)
    kind = "SGD" if name.endswith("sgd") else KINDS.get(name, "Muon")  # also for unknown ones
    return kind, risk


def _has_own_step(kind: type) -> bool:
    """Tell whether a class defines ``step``; torch also gives each subclass a wrapper of it."""
    step = vars(kind).get("step")
    return step is not None and step.__qualname__.rpartition(".")[0] == kind.__qualname__
