"""Rescales the optimizer's settings from the batch of all n workers to the batch of one.

An adaptive optimizer moves the workers' mean less than DDP's model, by a *shortfall* of up to
sqrt(n). This frozen rule rescales only Adam and AdamW, and assumes sqrt(n). The default of
``controlled_streaming()`` measures instead (``measured_translation.py``).

- The learning rate is multiplied by the shortfall, but not beyond its own peak: a larger one
  drives the workers apart. Under ``Steering`` a learning rate that is small beside the weights may
  rise further, as in fine-tuning.
- Decoupled weight decay is divided by the shortfall, which keeps its ratio to the mean's move.
- beta2 becomes beta2^(1/n), so that the second moment averages as many samples as before (Marek et
  al., arXiv 2507.07101).

Settings are rescaled only while the update runs. Schedulers, logs and checkpoints see the user's
own, so that nothing can be rescaled twice.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import RMSprop

from consensus_opt._log import LOG
from consensus_opt.methods import tuning
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.engine import has_second_moment
from consensus_opt.rounds.extensions.extension import Extension, Step
from consensus_opt.rounds.monitoring._rescaled import listed
from consensus_opt.rounds.state import Changes, State
from consensus_opt.rounds.streaming import parts

_ADAM_CLASSES = {"torch": ("Adam", "AdamW"), "deepspeed": ("FusedAdam", "DeepSpeedCPUAdam")}
"""By package, the optimizers that are rescaled without measuring."""
_DECOUPLING_FLAGS = "decoupled_weight_decay", "decoupled_decay", "weight_decouple", "decouple"


class Factors(NamedTuple):
    """The factor on one step's learning rate, the shortfall, and a cap on RMSprop's alpha."""

    rate: float
    shortfall: float
    max_alpha: float = 0.0


class Translation(Extension):
    """Wraps the inner optimizer's update."""

    def __init__(self) -> None:
        self._has_logged = False
        self._factors: Factors | None = None  # those of the running step
        self._noted: Factors | None = None

    def before_update(self, context: Context, state: State, step: Step) -> None:
        workers = context.transport.size
        self._factors = self.factors(context, state, step.is_compiled) if workers > 1 else None
        if self._factors is not None:
            change = partial(_rescaled, workers, self._factors)
            step.update = partial(
                _inside, partial(context.engine.around_update, change), step.update
            )

    def after_update(self, context: Context, state: State, step: Step) -> Changes | None:
        self.log_rule(context, state, step)
        self.log_changes(context, state)
        return None

    def log_rule(self, context: Context, state: State, step: Step) -> None:
        """Say once how the optimizer is treated."""
        if context.transport.size > 1 and not self._has_logged:
            self._has_logged = True
            if context.is_rank_0:
                name = type(context.engine.base_optimizer).__name__
                is_kept = self.factors(context, state, step.is_compiled) is None
                may_end_worse = is_kept and parts.normalizes(context, state)
                level = context.diagnostics.routine_level if may_end_worse else logging.DEBUG
                LOG.log(level, "consensus_opt: %s %s", name, self.describe(context, state))

    def log_changes(self, context: Context, state: State) -> None:
        """Note what this step has rescaled, and name each setting when it first changes."""
        factors = self._factors
        if factors is None or not context.is_rank_0:
            return
        optimizer = context.engine.base_optimizer
        rescaled = context.diagnostics.rescaled
        earlier = rescaled.changes()
        groups = optimizer.param_groups
        if context.engine.lr():
            rescaled.rate = max(rescaled.rate, factors.rate)
        if factors.shortfall > rescaled.decay and any(_has_decay(optimizer, g) for g in groups):
            rescaled.decay = factors.shortfall
        if self._noted is None or self._noted.max_alpha != factors.max_alpha:  # it may be a sync
            rescaled.raised |= _raised_settings(optimizer, context.transport.size, factors)
        self._noted = factors
        if new := [text for name, text in rescaled.changes().items() if name not in earlier]:
            LOG.log(
                context.diagnostics.routine_level,
                "consensus_opt: In step %d, rescaling %s. Later steps may differ; %s's "
                "param_groups keep your values, and %s turns this off.",
                state.clock + (not context.method.mix_first),
                listed(new),
                type(optimizer).__name__,
                context.spell("translate", False),
            )

    def factors(self, context: Context, state: State, is_compiled: bool) -> Factors | None:
        """Return the factors, or None to keep the settings. A compiled step's rarely change."""
        if not _is_adam(context.engine.base_optimizer):
            return None
        return capped(context, state, math.sqrt(context.transport.size), state.peak_lr, is_compiled)

    def describe(self, context: Context, state: State) -> str:
        """Say what the optimizer does now, in a sentence that follows its name."""
        if _is_adam(context.engine.base_optimizer):
            return describe_changes(context, is_measured=False)
        if not parts.normalizes(context, state):
            return "keeps its settings"
        return (
            "keeps its settings, and the mean may move less than DDP's model; "
            "controlled_streaming() without target and share rescales those of any optimizer"
        )


def capped(
    context: Context, state: State, shortfall: float, peak_lr: float, is_compiled: bool
) -> Factors:
    """Return the factors that make up for a shortfall, as far as the learning rate may rise."""
    lr = context.engine.lr()
    rms = state.steering.coarse_rms if is_compiled else state.steering.rms
    most = max(peak_lr, tuning.SMALL_RATE * rms if context.method.steering else 0.0)
    return Factors(min(shortfall, most / lr) if 0 < lr < most else 1.0, shortfall)


def _is_adam(optimizer: Any) -> bool:
    kind = type(optimizer)
    return kind.__name__ in _ADAM_CLASSES.get(kind.__module__.partition(".")[0], ())


@contextmanager
def _rescaled(workers: int, factors: Factors, optimizer: Any) -> Iterator[None]:
    groups = list(optimizer.param_groups)
    new = [_settings(optimizer, group, workers, factors) for group in groups]
    old = [{key: g[key] for key in each} for g, each in zip(groups, new, strict=True)]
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


def _settings(
    optimizer: Any, group: dict[str, Any], workers: int, factors: Factors
) -> dict[str, Any]:
    """Return those of a group's settings that are rescaled; tensors stay tensors."""
    found = {} if group.get("lr") is None else {"lr": group["lr"] * factors.rate}
    if has_second_moment(group):
        beta1, beta2 = group["betas"]
        found["betas"] = beta1, _raised(beta2, workers, tuning.MAX_BETA2)
    if isinstance(optimizer, RMSprop):  # timm's RMSpropTF starts from ones, which it has to forget
        found["alpha"] = _raised(group["alpha"], workers, factors.max_alpha)
    if _decouples_decay(optimizer, group):
        found["weight_decay"] = group["weight_decay"] / factors.shortfall
    return found


def _has_decay(optimizer: Any, group: dict[str, Any]) -> bool:
    """Tell whether a group has weight decay that is rescaled; a tensor is not read."""
    decay = group.get("weight_decay")
    return _decouples_decay(optimizer, group) and (isinstance(decay, Tensor) or bool(decay))


def _raised_settings(
    optimizer: Any, workers: int, factors: Factors
) -> dict[str, tuple[float, float]]:
    """Return the given and the used value of ``beta2`` and ``alpha``, where the two differ."""
    found = []
    for group in optimizer.param_groups:
        new = _settings(optimizer, group, workers, factors)
        if "betas" in new:
            found.append(("beta2", float(group["betas"][1]), float(new["betas"][1])))
        if "alpha" in new:
            found.append(("alpha", float(group["alpha"]), float(new["alpha"])))
    return {name: (given, used) for name, given, used in found if used != given}


def _raised(decay: float | Tensor, workers: int, cap: float) -> float | Tensor:
    """Return the decay of a moving average that spans ``workers`` times as many steps."""
    if isinstance(decay, Tensor):  # a comparison would cause a host sync
        return decay.pow(1 / workers).clamp(max=cap).maximum(decay)
    return max(decay, min(float(decay ** (1 / workers)), cap))


def _decouples_decay(optimizer: Any, group: dict[str, Any]) -> bool:
    """Tell whether decay is decoupled, from the flags of torch, DeepSpeed and timm or its size."""
    if (decay := group.get("weight_decay")) is None:
        return False
    flags = [getattr(optimizer, "adam_w_mode", None), *map(group.get, _DECOUPLING_FLAGS)]
    if (flag := next((each for each in flags if each is not None), None)) is not None:
        return bool(flag)
    if _is_adam(optimizer):  # torch 2.6 and older
        return type(optimizer).__name__ == "AdamW"
    return isinstance(decay, Tensor) or decay >= tuning.DECOUPLED_DECAY


def describe_changes(context: Context, is_measured: bool) -> str:
    """Say how the settings are rescaled; with a measured shortfall, how far at most."""
    optimizer = context.engine.base_optimizer
    workers = context.transport.size
    most = math.sqrt(workers)
    down_to, up_to = ("as little as ", "up to ") if is_measured else ("", "")
    changes = set()
    for group in optimizer.param_groups:
        new = _settings(optimizer, group, workers, Factors(1.0, most, tuning.MAX_BETA2))
        if "betas" in new and (beta2 := float(new["betas"][1])) != group["betas"][1]:
            changes.add(f"Its beta2 rises from {float(group['betas'][1]):.4g} to {beta2:.4g}. ")
        if "alpha" in new and (alpha := float(new["alpha"])) != group["alpha"]:
            changes.add(f"Its alpha rises from {float(group['alpha']):.4g} toward {alpha:.4g}. ")
        if new.get("weight_decay"):
            before, now = float(group["weight_decay"]), float(new["weight_decay"])
            changes.add(f"Its weight decay falls from {before:.4g} to {down_to}{now:.4g}. ")
    limit = "its peak" + " (about twice that in a blocking step)" * is_measured
    if context.method.steering is not None:
        limit += f" or {tuning.SMALL_RATE} of the weights' size, whichever is larger"
    return (
        f"has its settings rescaled for {workers} workers. {''.join(sorted(changes))}Its learning "
        f"rate is multiplied by {up_to}{most:.3g}, but never exceeds {limit}. The param_groups "
        f"keep your values, and {context.spell('translate', False)} turns rescaling off."
    )
