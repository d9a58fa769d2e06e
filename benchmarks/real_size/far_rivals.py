"""The contenders behind far links, and the trials that tune the rivals with equal effort."""

import json
from collections.abc import Iterator, Sequence
from itertools import product

from benchmarks.real_size import jobs
from benchmarks.real_size.jobs import FOUR_NODES, Job
from benchmarks.real_size.rivals import TUNING_SEED, Contender, powersgd

_FRAGMENTS = 4


def sparseloco(period: int, one_in: int, over_senders: bool) -> Contender:
    """A round sends one in so many entries."""
    rule = "the senders" if over_senders else "all workers"
    title = f"SparseLoCo, period {period}, density 1/{one_in}, mean over {rule}"
    flags = _flags(period=period, density=1 / one_in, over_senders=over_senders)
    return Contender(title, jobs.SPARSELOCO, flags)


def streaming_diloco(period: int, lr: float, momentum: float, mixing: float) -> Contender:
    """Each fragment has the longest delay that torchft allows."""
    title = f"torchft, period {period}, outer rate {lr} and momentum {momentum}, mixing {mixing}"
    rounds = _flags(period=period, fragments=_FRAGMENTS, delay=period // _FRAGMENTS - 1)
    outer = _flags(lr=lr, momentum=momentum, mixing=mixing)
    return Contender(title, jobs.TORCHFT, f"{rounds} {outer}")


def _flags(**settings: object) -> str:
    return " ".join(f"--set {key}={json.dumps(value)}" for key, value in settings.items())


AUTO = Contender("`auto` of 0.8.0", "fp32", prefix="auto")
"""The unedited script of the baseline under the prefix. It gets no trials.

The title names the release that made the stored runs. New runs are of the code in the clone.
"""

_GPT_OUTER = (0.4, 0.9, 0.5), (0.7, 0.5, 0.5), (0.7, 0.5, 0.8), (1.0, 0.0, 0.5)
_GPT_TORCHFT = [
    *(streaming_diloco(32, *outer) for outer in _GPT_OUTER),
    *(streaming_diloco(period, 0.7, 0.5, 0.5) for period in (16, 80, 160, 240)),
]
_GPT_POWERSGD = [
    *(powersgd(rank) for rank in (2, 4, 8, 16, 32, 1)),
    *(powersgd(rank, start=12) for rank in (16, 1)),
]


def _sparseloco_trials(first: tuple[int, int], *others: tuple[int, int]) -> list[Contender]:
    """The first message tries both rules, and the others take the better one."""
    messages = [sparseloco(*each, over_senders=True) for each in (first, *others)]
    return [sparseloco(*first, over_senders=False), *messages]


def _image_trials(over_senders: bool, outer: tuple[float, float, float]) -> list[list[Contender]]:
    """The trials are half as long as the task. The arguments are the better of two first trials."""
    contenders = (
        [*(sparseloco(4, 32, rule) for rule in (False, True)), sparseloco(2, 32, over_senders)],
        [*(streaming_diloco(16, *each) for each in _GPT_OUTER[1::2]), streaming_diloco(32, *outer)],
        [powersgd(rank) for rank in (2, 4, 16)],
    )
    return [[each.longer(0.5) for each in tried] for tried in contenders]


TRIALS: dict[str, Sequence[Sequence[Contender]]] = {
    "gpt": (
        _sparseloco_trials((8, 32), (2, 32), (4, 8), (4, 32), (16, 32), (8, 128), (16, 128)),
        _GPT_TORCHFT,
        _GPT_POWERSGD,
    ),
    FOUR_NODES: (
        _sparseloco_trials((16, 32), (4, 32), (8, 32)),
        [streaming_diloco(period, *outer) for period, outer in product((16, 32), _GPT_OUTER[:2])],
        _GPT_POWERSGD[:4],
    ),
    "vit": _image_trials(over_senders=True, outer=_GPT_OUTER[1]),
}
"""For each task, the trials of SparseLoCo, torchft and PowerSGD. All have the same number."""


def trials() -> Iterator[Job]:
    """The trials give a loss and a number of bytes, so their cores need not be idle."""
    for task, contenders in TRIALS.items():
        yield from (each.job(task, TUNING_SEED) for tried in contenders for each in tried)
