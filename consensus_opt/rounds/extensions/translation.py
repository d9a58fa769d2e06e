"""Rescales the optimizer's settings from the batch of all n workers to the batch of one.

An adaptive optimizer moves the workers' mean less than DDP's model, by a *shortfall* of up to
sqrt(n). With signs or low rank the headers measure it (``methods/motion.py``). With other messages,
and under ``torch.compile``, it is taken to be sqrt(n). The first updates show whether the optimizer
is adaptive (``linearity.py``). SGD needs no rescaling, and LARS must not get any
(``trust_ratio.py``).

- The learning rate is multiplied by the shortfall, but not beyond its own peak: where it is high
  already, a larger one drives the workers apart. Under ``Steering`` that cap is higher for a
  blocking step, and for a rate that is small beside the weights. It is lifted while the gradients
  show that the rate is low (``methods/descent.py``), except in a compiled step.
- Decoupled weight decay is divided by the shortfall, which keeps its ratio to the mean's move.
- beta2 becomes beta2^(1/n), so that the second moment averages as many samples as before (Marek et
  al., arXiv 2507.07101).

Settings are rescaled only while the update runs. Schedulers, logs and checkpoints see the user's
own, so that nothing can be rescaled twice.
"""

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import RMSprop

from consensus_opt.log import LOG
from consensus_opt.methods import tuning
from consensus_opt.methods.descent import Descent
from consensus_opt.rounds.context import RoundContext
from consensus_opt.rounds.extensions.extension import Extension, sample_gradients
from consensus_opt.rounds.extensions.linearity import Linearity
from consensus_opt.rounds.monitoring.risks import Risk
from consensus_opt.rounds.state import Changes, RoundState
from consensus_opt.rounds.streaming import parts
from consensus_opt.worker.engine import has_second_moment
from consensus_opt.worker.step import Step

_DECOUPLING_FLAGS = "decoupled_weight_decay", "decoupled_decay", "weight_decouple", "decouple"


class Factors(NamedTuple):
    """The factor on one step's learning rate, the shortfall, and a cap on RMSprop's alpha."""

    rate: float
    shortfall: float
    max_alpha: float = 0.0


class Translation(Extension):
    """Wraps the inner optimizer's update."""

    def __init__(self) -> None:
        self._factors: Factors | None = None  # those of the running step
        self._named: set[str] = set()  # the settings that the log has named
        self._linearity = Linearity()

    def _measures(self, context: RoundContext, state: RoundState) -> bool:
        is_open = state.normalizes is None and not self._linearity.has_given_up
        return is_open and context.transport.size > 1

    def before_update(self, context: RoundContext, state: RoundState, step: Step) -> None:
        workers = context.transport.size
        if self._measures(context, state):
            where = context.engine.optimizer, context.transport.batch
            note = partial(self._linearity.note_gradients, *where, state.clock == 1)
            sample_gradients(step, note)
        self._factors = self.factors(context, state, step.is_compiled) if workers > 1 else None
        if self._factors is not None:
            step.rate = self._factors.rate
            change = partial(_rescaled, workers, self._factors)
            step.update = partial(
                _inside, partial(context.engine.around_update, change), step.update
            )

    def after_update(self, context: RoundContext, state: RoundState, step: Step) -> Changes:
        if self._measures(context, state):
            state = replace(state, normalizes=self._linearity.normalizes())
        if _has_trust_ratio(context):
            state = replace(state, normalizes=False)
        if self._factors is not None and context.job.is_rank_0 and LOG.isEnabledFor(logging.DEBUG):
            self._log_changes(context, state, self._factors)
        return {"normalizes": state.normalizes}

    def _log_changes(self, context: RoundContext, state: RoundState, factors: Factors) -> None:
        """Name each setting when it first changes. Reading one that is a tensor is a host sync."""
        optimizer = context.engine.base_optimizer
        step = state.clock + (not context.method.mix_first)
        for group in optimizer.param_groups:
            for name, value in _settings(optimizer, group, context.transport.size, factors).items():
                if name not in self._named and _shown(value) != _shown(group[name]):
                    change = f"{name} from {_shown(group[name])} to {_shown(value)}."
                    if not self._named:
                        change += (
                            f" Later steps may differ; {type(optimizer).__name__}'s param_groups "
                            f"keep your values, and {context.spell('translate', False)} turns "
                            "this off."
                        )
                    self._named.add(name)
                    LOG.debug("consensus_opt: In step %d, rescaling changed %s", step, change)

    def factors(
        self, context: RoundContext, state: RoundState, is_compiled: bool
    ) -> Factors | None:
        """Return the factors, or None to keep the settings. A compiled step's rarely change."""
        agreed = state.steering.normalizes
        is_adaptive = parts.normalizes(context, state) if agreed is None else agreed
        if _has_trust_ratio(context) or not is_adaptive:
            return None
        workers = context.transport.size
        peak = state.peak_lr
        shortfall = math.sqrt(workers)
        if is_compiled:
            return _capped(context, state, shortfall, peak, is_compiled)
        if _is_measured(context):
            shortfall = state.steering.motion.shortfall(workers)
        if parts.is_awaited(context, state):
            peak *= blocking_cap(context.engine.lr(), peak)
        found = _capped(context, state, shortfall, peak, is_compiled)
        if _is_measured(context):
            found = _lifted(found, state.steering.descent, context.engine.lr(), workers)
        return found._replace(max_alpha=alpha_cap(state.clock))


def _is_measured(context: RoundContext) -> bool:
    return context.method.steering is not None and context.method.measures_updates


def _has_trust_ratio(context: RoundContext) -> bool:
    return Risk.TRUST_RATIO in context.diagnostics.risks


def blocking_cap(lr: float, peak_lr: float) -> float:
    """Return the multiple of the peak learning rate so far that a blocking step may take."""
    if lr > peak_lr:  # a larger rate would cut the user's warm-up short
        return 1.0
    return tuning.AWAITED_PLATEAU if lr == peak_lr else tuning.AWAITED_PEAK


def alpha_cap(step: int) -> float:
    """Return how far RMSprop's alpha may rise in a step, which is counted from 1.

    RMSprop has no bias correction. If its second moment spanned more steps than have been taken,
    it would be too small, and the updates would be too large.
    """
    return min(tuning.MAX_BETA2, 1 - 1 / step)


def _capped(
    context: RoundContext, state: RoundState, shortfall: float, peak_lr: float, is_compiled: bool
) -> Factors:
    """Return the factors that make up for a shortfall, as far as the learning rate may rise."""
    lr = context.engine.lr()
    rms = state.steering.coarse_rms if is_compiled else state.steering.rms
    most = max(peak_lr, tuning.SMALL_RATE * rms if _is_measured(context) else 0.0)
    return Factors(min(shortfall, most / lr) if 0 < lr < most else 1.0, shortfall)


def _lifted(capped: Factors, descent: Descent, lr: float, workers: int) -> Factors:
    """Move the factors toward the whole shortfall, as far as the rate has headroom.

    Momentum sums up a gradient that keeps its direction. So the workers' updates then agree more
    than their gradients do, and understate the shortfall.
    """
    whole = max(capped.shortfall, descent.shortfall(workers))
    rate, shortfall = (each + descent.headroom(lr) * (whole - each) for each in capped[:2])
    return Factors(rate, shortfall)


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


def _shown(setting: Any) -> str:
    if isinstance(setting, list | tuple):
        return f"({', '.join(map(_shown, setting))})"
    return f"{float(setting):.4g}"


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
    return isinstance(decay, Tensor) or decay >= tuning.DECOUPLED_DECAY
