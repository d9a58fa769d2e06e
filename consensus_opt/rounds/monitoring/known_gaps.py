"""Warns of settings with which ``controlled_streaming()`` ended worse than DDP in the benchmarks.

The figures are in docs/results.md. No decision of the method depends on this module.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from consensus_opt._advice import advice, identical_workers
from consensus_opt._log import LOG
from consensus_opt.rounds.context import Context

_MANY_WORKERS = 48
"""Between 32 workers, which end at DDP's loss, and 64, which do not."""


def check(context: Context, tolerance: float) -> None:
    """Warn in the first step, and say what the method can cost."""
    if not context.is_rank_0 or context.transport.size == 1:
        return
    for what, text in _found(context):
        context.diagnostics.warn_once(what, text)
    if tolerance < 1:  # the user has already chosen accuracy over bytes
        return
    if (workers := context.transport.size) >= _MANY_WORKERS:
        context.diagnostics.warn_once(
            "many workers",
            f"{workers} workers may end worse than DDP. Use {identical_workers()}, which keeps all "
            "workers identical, or form fewer workers of several ranks, "
            f"with {context.spell('replica_size', 'node')}{advice(' or a number')}",
        )
    LOG.log(
        context.diagnostics.routine_level,
        "consensus_opt: This method can end at a lower accuracy than DDP, above all if the workers "
        "have different kinds of data. Compare both in a short run.",
    )


def _found(context: Context) -> Iterator[tuple[str, str]]:
    optimizer = context.engine.base_optimizer
    name = type(optimizer).__name__
    workers = context.transport.size
    if context.method.translate and any(g.get("lr") is None for g in optimizer.param_groups):
        yield (
            "no rate",
            f"{name} has no learning rate to rescale, so the workers' mean moves up to "
            f"{math.sqrt(workers):.2g} times less than DDP's model, and may end worse. Give it a "
            "number as lr (for Adafactor: relative_step=False, lr=0.01)",
        )
