"""The reasons for which local steps fall back on identical workers.

With each of them, streaming has ended above DDP's loss (docs/results.md). A rank that finds one
names it in its next header, so all ranks learn of it in the same round.
"""

import math
from enum import IntEnum

from consensus_opt.methods import Method

MANY_WORKERS = 48
"""From this many workers on, streaming is a risk: 32 workers end at DDP's loss, and 64 do not."""


class Risk(IntEnum):
    """The risks, from the mildest to the worst.

    From ``FROZEN`` on, a risk ends every method with local steps. For the others, see ``ends``.
    """

    NONE = 0
    COMPILED_STEP = 1
    RARE_ROWS = 2
    CLIPPED_SGD = 3
    WORKERS = 4
    NO_RATE = 5
    DISTANCE = 6
    TRUST_RATIO = 7
    DATA = 8
    BUFFERS = 9
    FROZEN = 10
    ADALORA = 11

    @property
    def only_slows(self) -> bool:
        """Whether the job still learns its model, but in shorter steps than under DDP."""
        return Risk.NONE < self < Risk.WORKERS


WORDING = {
    Risk.COMPILED_STEP: (
        "the optimizer's step is compiled, which keeps its learning rate from being rescaled",
        "compile only the model",
    ),
    Risk.RARE_ROWS: (
        "much of the model is a table whose rows seldom get a gradient",
        "raise that table's learning rate",
    ),
    Risk.CLIPPED_SGD: (
        "each worker clips its own gradients, which shortens SGD's steps",
        "raise the limit of the clipping",
    ),
    Risk.WORKERS: (
        f"there are {MANY_WORKERS} or more workers",
        "form fewer workers, or use controlled_streaming(tolerance=0.7)",
    ),
    Risk.NO_RATE: (
        "the optimizer has no learning rate to rescale",
        "give it a number as lr (for Adafactor: relative_step=False, lr=0.01)",
    ),
    Risk.DISTANCE: (
        "control cannot hold the consensus distance",
        "lower the learning rate, or use controlled_streaming(max_exchanges=8)",
    ),
    Risk.TRUST_RATIO: (
        "the optimizer scales its updates by a trust ratio, as LARS does",
        "train with SGD or AdamW",
    ),
    Risk.DATA: (
        "the workers' data differ",
        "shuffle the samples among all nodes, as DistributedSampler(shuffle=True) does",
    ),
    Risk.BUFFERS: (
        "each worker learns buffers of its own, as with a codebook or a pruning mask",
        "let the layer all-reduce its updates (often an option such as sync_codebook=True), and "
        "call optimizer.synchronize() on all ranks before you prune",
    ),
    Risk.FROZEN: (
        "the workers have changed frozen weights in different ways, as ReLoRA does",
        "call optimizer.synchronize() on all ranks before each such change",
    ),
    Risk.ADALORA: (
        "AdaLoRA would keep other components on each worker",
        "train with plain LoRA",
    ),
}
"""Why local steps would lose accuracy, and what removes that reason."""


def may_fall_back(method: Method) -> bool:
    """Tell whether a method falls back on identical workers for any risk, even a mild one.

    The methods from papers, such as DPPF, do not: whoever names them gets them as published.
    """
    return method.adds_differences and not method.pushes


def ends(risk: Risk, method: Method) -> bool:
    """Tell whether this risk ends a method with local steps."""
    return risk >= Risk.FROZEN or (bool(risk) and may_fall_back(method))


def most_workers(method: Method) -> float:
    """Return the number of workers up to which a method keeps DDP's loss, as far as we know."""
    is_tighter = method.steering is not None and method.steering.tolerance < 1
    return MANY_WORKERS - 1 if may_fall_back(method) and not is_tighter else math.inf
