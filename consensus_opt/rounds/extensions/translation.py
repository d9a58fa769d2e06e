"""Adam's settings, translated from the batch of all n workers to the batch of one.

A worker's gradient has n times the variance of DDP's, and Adam divides by its root. So where noise
dominates, the workers' mean moves sqrt(n) times less than DDP's model at the same learning rate.

- The learning rate is multiplied by sqrt(n), but never rises above its own peak: early in training
  noise does not dominate, and a larger rate does lasting harm. Under ``Steering``, which measures
  the weights, a rate that is small beside them may rise above its peak, as in fine-tuning.
- Decoupled weight decay is divided by sqrt(n), which keeps its ratio to the mean's move.
- beta2 becomes beta2^(1/n), so that the second moment averages as many samples as before (Marek et
  al., arXiv 2507.07101).

Settings are translated only while the update runs. Schedulers, logs and checkpoints see the user's
own, so that nothing can be translated twice.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import Tensor

from consensus_opt.methods.tuning import MAX_BETA2, SMALL_RATE
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.extensions.extension import Extension, Step
from consensus_opt.rounds.monitoring.run_log import LOG
from consensus_opt.rounds.state import State

_ADAM_CLASSES = {"torch": ("Adam", "AdamW"), "deepspeed": ("FusedAdam", "DeepSpeedCPUAdam")}
"""By package. A subclass may mean something else by its settings."""


class Translation(Extension):
    """Wraps the inner optimizer's update."""

    _has_logged = False

    def before_update(self, context: Context, state: State, step: Step) -> None:
        lr = context.engine.lr()
        if (workers := context.transport.size) > 1:
            rms = state.steering.coarse_rms if step.is_compiled else state.steering.rms
            most = max(state.peak_lr, SMALL_RATE * rms if context.method.steering else 0.0)
            gain = min(math.sqrt(workers), most / lr) if 0 < lr < most else 1.0
            block = partial(context.engine.around_update, partial(self._translated, context, gain))
            step.update = partial(_inside, block, step.update)

    @contextmanager
    def _translated(self, context: Context, gain: float, optimizer: Any) -> Iterator[None]:
        kind = type(optimizer)
        workers = context.transport.size
        is_known = kind.__name__ in _ADAM_CLASSES.get(kind.__module__.partition(".")[0], ())
        groups = list(optimizer.param_groups) if is_known else []
        new = [_settings(optimizer, group, workers, gain) for group in groups]
        old = [{key: g[key] for key in each} for g, each in zip(groups, new, strict=True)]
        if groups and not self._has_logged:
            self._has_logged = True
            if context.is_rank_0:
                off = context.engine.spell("translate", False)
                report = _report(kind, workers, old, new, context.method.steering is not None)
                LOG.info("%s; the method's %s uses them as they are", report, off)
        try:
            for group, settings in zip(groups, new, strict=True):
                group.update(settings)
            yield
        finally:
            for group, was, now in zip(groups, old, new, strict=True):
                # Keep values that a closure or a hook has set during the update.
                group.update({key: was[key] for key in was if group[key] is now[key]})


def _inside(block: Any, update: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    with block():
        return update(*arguments, **keywords)


def _settings(optimizer: Any, group: dict[str, Any], workers: int, gain: float) -> dict[str, Any]:
    """Return a group's translated settings; numbers that are tensors stay tensors."""
    beta1, beta2 = group["betas"]
    if isinstance(beta2, Tensor):  # a comparison would cause a host sync
        beta2 = beta2.pow(1 / workers).clamp(max=MAX_BETA2).maximum(beta2)
    else:
        beta2 = max(beta2, min(beta2 ** (1 / workers), MAX_BETA2))
    is_decoupled = group.get("decoupled_weight_decay", type(optimizer).__name__ == "AdamW")
    is_decoupled = getattr(optimizer, "adam_w_mode", is_decoupled)  # DeepSpeed's name for it
    return {
        "lr": group["lr"] * gain,
        "betas": (beta1, beta2),
        "weight_decay": group["weight_decay"] / math.sqrt(workers if is_decoupled else 1),
    }


def _report(
    kind: type, workers: int, old: list[dict[str, Any]], new: list[dict[str, Any]], is_steered: bool
) -> str:
    when = "once it falls, never above its peak"
    if is_steered:
        when = f"but not above its peak or {SMALL_RATE} of the weights' size, whichever is larger"
    changes = {
        f"{name} {float(a):.4g} -> {float(b):.4g}; "
        for was, now in zip(old, new, strict=True)
        for name, a, b in (
            ("beta2", was["betas"][1], now["betas"][1]),
            ("weight_decay", was["weight_decay"], now["weight_decay"]),
        )
        if a != b
    }
    return (
        f"consensus_opt: {kind.__name__} steps with settings translated for {workers} workers: "
        f"{''.join(sorted(changes))}lr x {math.sqrt(workers):.3g} {when}. param_groups keep your "
        "values"
    )
