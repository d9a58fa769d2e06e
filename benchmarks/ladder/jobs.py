"""The jobs of the study. Do not choose the seed, or tune `auto()`, by what they show."""

import math
from functools import partial
from random import Random
from typing import Any, NamedTuple

import torch

SEED, DRAWN = 0, 40
PHASE = 40
"""A link that flaps changes after so many steps."""
_REAL_SHARE = 1 / 3
_LINKS = 0.3, 500
_SLOWEST_REAL_LINK = 60
"""Behind a slower one, a real job that keeps its workers identical would take many minutes."""


class Model(NamedTuple):
    """Residual blocks of two linear layers. On the simulated GPU they are four times as wide."""

    width: int
    hidden: int
    blocks: int
    has_biases: bool = True


MODELS = {
    "wide": Model(512, 512, 4),
    "many tensors": Model(96, 128, 32),
    "LoRA": Model(2048, 4, 16, has_biases=False),
}
OPTIMIZERS: dict[str, Any] = {
    "AdamW": partial(torch.optim.AdamW, lr=3e-4),
    "SGD": partial(torch.optim.SGD, lr=3e-3, momentum=0.9),
    "RMSprop": partial(torch.optim.RMSprop, lr=1e-4),
}
"""With the last one, `auto()` has to keep the workers identical."""


class Job(NamedTuple):
    """A script on a cluster.

    Attributes:
        gpu: "simulated", or "none" for real processes on CPUs.
        link: The time in which a node sends its fp32 gradients, in steps.
        engine: "DDP", "FSDP2", "ZeRO" or "Horovod".
        passes: The backward passes of a step.
        no_sync: Whether only the last of them averages its gradients.
        collective: What the script calls in each step: "", "all_reduce" or "synchronize".
        round_trip: The seconds that the link adds to a question and its answer.
        runs_ahead: Whether a GPU's host reads the loss only in every tenth step.
        fast_link: If not 0, the link flaps between this one, which comes first, and `link`.
    """

    name: str
    gpu: str
    link: float
    engine: str = "DDP"
    nodes: int = 2
    model: str = "wide"
    optimizer: str = "AdamW"
    passes: int = 1
    no_sync: bool = True
    collective: str = ""
    round_trip: float = 0.0
    runs_ahead: bool = False
    fast_link: float = 0.0

    @property
    def is_real(self) -> bool:
        return self.gpu == "none"

    def link_at(self, step: int) -> float:
        """Return the link after so many steps."""
        return self.fast_link if self.fast_link and step // PHASE % 2 == 0 else self.link

    def averages(self, number: int) -> bool:
        """Tell whether this pass of a step averages its gradients."""
        return number == self.passes - 1 or not self.no_sync


def _draw(name: str, random: Random) -> Job:
    """Draw a job; its link is uniform in its logarithm."""
    is_real = random.random() < _REAL_SHARE
    fastest, slowest = _LINKS
    exponent = random.uniform(*map(math.log, (fastest, _SLOWEST_REAL_LINK if is_real else slowest)))
    engine = random.choice(["DDP", "FSDP2", "ZeRO", "Horovod"] if is_real else ["DDP", "FSDP2"])
    passes = random.choice([1, 1, 2, 4])
    return Job(
        name=name,
        gpu="none" if is_real else "simulated",
        link=float(f"{math.exp(exponent):.2g}"),
        engine=engine,
        nodes=random.choice([2, 2, 4]),
        model=random.choice(["wide", *MODELS]),
        optimizer=random.choice(["AdamW", "AdamW", "SGD", *OPTIMIZERS]),
        passes=passes,
        no_sync=random.random() < 0.5 or passes == 1 or engine in ("ZeRO", "Horovod"),
        collective=random.choice(["", "", "all_reduce", "" if is_real else "synchronize"]),
        round_trip=random.choice([0.0, 0.0, 0.01, 0.05]),
        runs_ahead=random.random() < 0.5 and not is_real,
    )


def drawn(seed: int) -> list[Job]:
    """Return the jobs of a seed."""
    random = Random(seed)
    return [_draw(f"{seed}.{number}", random) for number in range(DRAWN)]


STARTS = [
    Job("start", "none", 300),
    Job("start, DDP", "simulated", 300),
    Job("start, FSDP2", "simulated", 300, engine="FSDP2"),
]
FLAPPING = [
    Job("flaps", "none", 5, fast_link=0.3),
    *(Job(f"flaps, {link}", "simulated", link, fast_link=0.3) for link in (5, 30, 100)),
]
