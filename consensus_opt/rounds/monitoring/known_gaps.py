"""Warns of settings with which ``controlled_streaming()`` ended worse than DDP in the benchmarks.

The figures are in docs/methods/streaming.md. No decision of the method depends on this module.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from consensus_opt.rounds.context import Context
from consensus_opt.rounds.engine import has_setting
from consensus_opt.rounds.monitoring.run_log import LOG

_SENSITIVE = "muon", "adamax"
_CLOSER = 0.7
"""The tolerance with which these end near DDP's loss."""
_MANY_WORKERS = 48
"""Between 32 workers, which end at DDP's loss, and 64, which do not."""


def check(context: Context) -> None:
    """Warn in the first step under the default target."""
    if context.is_rank_0 and context.transport.size > 1:
        for what, text in _found(context):
            context.diagnostics.warn_once(what, text)


def note_sgd(context: Context) -> None:
    """Log what SGD has cost. It is no warning, because most gaps are those of two seeds."""
    steering = context.method.steering
    assert steering is not None
    if steering.tolerance >= 1:
        LOG.info(
            "consensus_opt: with SGD, most of our benchmarks ended 1 to 2 points below DDP's "
            "accuracy, some 5 or more; %s came closer, for twice the bytes",
            context.engine.spell("tolerance", 0.5),
        )


def _found(context: Context) -> Iterator[tuple[str, str]]:
    optimizer = context.engine.base_optimizer
    name = type(optimizer).__name__
    workers = context.transport.size
    steering = context.method.steering
    assert steering is not None
    if context.method.translate and has_setting(optimizer, "trust_coef"):
        yield (
            "trust ratio",
            f"{name} scales its updates by a trust ratio, and diverges if its rate is raised. So "
            "the workers' mean moves less than DDP's model, and may end worse. Use "
            "quantized_gradients(), which keeps all workers identical, or SGD with momentum",
        )
    if context.method.translate and any(g.get("lr") is None for g in optimizer.param_groups):
        yield (
            "no rate",
            f"{name} has no learning rate to translate, so the workers' mean moves up to "
            f"{math.sqrt(workers):.2g} times less than DDP's model, and may end worse. Give it a "
            "number as lr (for Adafactor: relative_step=False, lr=0.01)",
        )
    if steering.tolerance < 1:  # the user has already chosen loss over bytes
        return
    is_known = any(each in name.lower() for each in _SENSITIVE)
    if workers > 2 and (is_known or has_setting(optimizer, "use_muon")):
        yield (
            "sensitive",
            f"{name} with {workers} workers may end somewhat worse than DDP, as it did in our "
            "benchmark. To narrow that gap for a third more bytes, give "
            f"{context.engine.spell('tolerance', _CLOSER)} to it and to any optimizer beside it",
        )
    if workers >= _MANY_WORKERS:
        yield (
            "many workers",
            f"{workers} workers may end worse than DDP: in our benchmark 64 did, and 32 with the "
            "same global batch did not. Use quantized_gradients(), which keeps all workers "
            "identical, or form fewer workers of several ranks, "
            f"with {context.engine.spell('replica_size', 'node')} or a number",
        )
