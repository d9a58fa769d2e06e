"""The contenders behind far links, and the trials that tune them with equal effort."""

from __future__ import annotations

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


def streaming(**settings: object) -> Contender:
    """Return `controlled_streaming` with these arguments. Like the rivals, it has no exact mean."""
    settings = {"exact_mean": False} | settings
    arguments = ", ".join(f"{key}={value!r}" for key, value in settings.items())
    method = "controlled_streaming"
    return Contender(f"`{method}({arguments})`", method, _flags(**settings))


def _flags(**settings: object) -> str:
    return " ".join(f"--set {key}={json.dumps(value)}" for key, value in settings.items())


UNTUNED = (
    streaming(compress="low_rank", max_bytes="link"),
    streaming(max_bytes="link"),
    streaming(),
    streaming(exact_mean=True),
)
"""Our contenders that have the same arguments behind every link. They take part in all races."""

_RULES = False, True
_GPT_MESSAGES = (4, 8), (8, 8), (4, 32), (8, 32), (15, 32), (15, 64)
_GPT_OUTER = (0.4, 0.9, 0.5), (0.7, 0.5, 0.5), (0.7, 0.5, 0.8), (1.0, 0.0, 0.5)
_GPT_POWERSGD = [powersgd(rank) for rank in (2, 4, 8, 12, 16, 32)]
_GPT = (
    [sparseloco(*message, rule) for message, rule in product(_GPT_MESSAGES, _RULES)],
    [streaming_diloco(period, *outer) for period, outer in product((16, 32, 80), _GPT_OUTER)],
    [*_GPT_POWERSGD, *(each.with_lr("1e-3") for each in _GPT_POWERSGD)],
    [
        *(streaming(tolerance=each) for each in (1.5, 2, 2.5, 3, 4, 6)),
        *(streaming(share=each / 32) for each in (1, 2, 3, 4, 8, 16)),
    ],
)
_IMAGE_MESSAGES = (2, 32), (4, 32), (8, 16)
_IMAGE_OUTER = (0.8, 0.25, 0.5), (1.0, 0.0, 0.5)
_IMAGES = (
    [sparseloco(*message, rule) for message, rule in product(_IMAGE_MESSAGES, _RULES)],
    [streaming_diloco(period, *outer) for period, outer in product((8, 16, 32), _IMAGE_OUTER)],
    [powersgd(rank) for rank in (2, 4, 8, 12, 16, 32)],
    [
        *(streaming(tolerance=each) for each in (1.5, 2, 3)),
        *(streaming(share=1 / each) for each in (2, 4, 8)),
    ],
)
_HALF_AS_LONG = [[each.longer(0.5) for each in tried] for tried in _IMAGES]
TRIALS: dict[str, Sequence[Sequence[Contender]]] = {
    "gpt": _GPT,
    FOUR_NODES: _GPT,
    "resnet": _HALF_AS_LONG,
    "vit": _HALF_AS_LONG,
}
"""For each task, the trials of each tuned contender. All contenders have the same number."""


def trials() -> Iterator[Job]:
    """The trials give a loss and a number of bytes, so their cores need not be idle."""
    for task, contenders in TRIALS.items():
        yield from (each.job(task, TUNING_SEED) for tried in contenders for each in tried)
