"""Recognizes LARS and its kin, whose learning rate must not be raised.

They scale the gradient of each tensor by a *trust ratio*, so that the step is a fixed share of that
tensor's norm. Scripts bring their own classes, so names decide only where they are clear. Otherwise
the first updates do. Those of each tensor must be linear in its gradients, and their share of its
norm must be one of the optimizer's settings, or the same in otherwise different tensors.

LAMB, and LARC around an adaptive optimizer, are adaptive and need their rescaling.
"""

import gc
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.advice import UNDER_PREFIX
from consensus_opt.rounds.extensions.linearity import is_dense, residual, sample
from consensus_opt.topology.mixing_matrix import Matrix
from consensus_opt.transports.tensors import local
from consensus_opt.worker.engine import has_setting

_CLASS = re.compile(r"(?<![A-Z])LAR[SC]|Lar[sc](?![a-z])|(?<![A-Za-z])lar[sc](?![a-z])")
_SETTING = re.compile(r"_?(trust_?(coef|ratio|factor)|lar[sc]_)")
_USUAL_SETTINGS = ("lr", "initial_lr", "momentum", "weight_decay", "dampening", "eps")
_TENSORS, _MIN_VALUES, _ATTEMPTS = 32, 16, 16
"""The tensors that are sampled, the values that each needs, and the updates that are examined."""
_LINEAR = 1e-3
"""The share of a squared update that rounding, or a linear fit, may leave unexplained."""
_SAME = 0.003
"""Two shares that differ by this much, relatively, count as the same."""
_LARGEST_COEFFICIENT = 0.1
_CONTRAST = 20
"""Equal shares prove a trust ratio if what other optimizers equalize differs so many times more."""


class _Seen(NamedTuple):
    """A sample of one tensor before an update, with its norms and its group's settings."""

    tensor: Tensor
    x: Matrix
    gradient: Matrix
    norm: float
    gradient_norms: tuple[float, ...]  # with weight decay, in each way that LARS is written
    lr: float
    momentum: float


class _Step(NamedTuple):
    """A tensor's update, as the gradient's ``coefficient`` and as ``shares`` of the tensor's norm.

    Both are divided by the learning rate. There is a share for each of the ``gradient_norms``.
    """

    seen: _Seen
    coefficient: float
    shares: Matrix


class TrustRatio:
    """Examines an optimizer, together with the wrappers around it and inside it.

    Attributes:
        is_found: Whether it scales its updates by a trust ratio; None while that is open.
    """

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._parts = [optimizer] if _is_adaptive(optimizer) else _with_wrappers(optimizer)
        is_adaptive = _is_adaptive(optimizer) or any(map(_is_adaptive_of_torch, self._parts))
        named = [each for each in self._parts if _is_named(each) and not is_adaptive]
        own = [each for each in self._parts if not _is_known(each)]
        self.is_found: bool | None = None
        if named or has_setting(optimizer, "trust_coef"):
            self.is_found = True
        elif is_adaptive or not own:
            self.is_found = False
        self._attempts = 0
        self._now: list[_Seen] = []
        self._past: dict[int, list[Matrix]] = {}

    @torch.no_grad()
    def note_gradients(self, batch: tuple[int, ...]) -> None:
        """Sample the gradients before an update, which may overwrite them; it is a host sync."""
        self._batch = batch
        groups = self._optimizer.param_groups
        found = [(p, group) for group in groups for p in group["params"] if is_dense(p)]
        stride = len(found) // _TENSORS + 1
        self._now = [_see(p, group, batch) for p, group in found[::stride]]

    @torch.no_grad()
    def judge(self, rate: float) -> None:
        """Examine the update that has followed, whose learning rate was multiplied by ``rate``."""
        steps = [step for seen in self._now if (step := self._step(seen, rate)) is not None]
        self._now = []
        self._attempts += 1
        if self.is_found is None and steps:
            is_proven = self._follows_a_setting(steps) or _have_one_share(steps)
            self.is_found = is_proven or None
        if self.is_found is None and self._attempts >= _ATTEMPTS:
            self.is_found = False

    def _step(self, seen: _Seen, rate: float) -> _Step | None:
        """Fit an update that stands out from rounding; one that is not linear rules LARS out."""
        update = sample(seen.tensor, self._batch) - seen.x
        others = [seen.x, *self._past.get(id(seen.tensor), ())]
        self._past[id(seen.tensor)] = [seen.gradient, update]
        if len(update) < _MIN_VALUES or not (seen.norm and seen.lr):
            return None
        new = residual(update, others)
        rounding = torch.finfo(seen.tensor.dtype).eps ** 2 * float(np.square(seen.x).sum())
        if not _LINEAR * new > rounding:
            return None
        if residual(update, [seen.gradient, *others]) > _LINEAR * new:
            self.is_found = False
            return None
        coefficient = (new / residual(seen.gradient, others)) ** 0.5 / (rate * seen.lr)
        return _Step(seen, coefficient, coefficient * np.array(seen.gradient_norms) / seen.norm)

    def _follows_a_setting(self, steps: list[_Step]) -> bool:
        """Tell whether a setting, whatever its name, is the share of all scaled matrices.

        LARC only lowers the learning rate, and a wrapper may have scaled the gradients already.
        """
        scaled = _scaled(steps)
        if len(self._parts) > 1 and not scaled:
            scaled = [max(steps, key=lambda step: step.shares[0])]
        values = [
            value
            for each in self._parts
            for name, value in _settings(each)
            if isinstance(value, float) and name not in _USUAL_SETTINGS
        ]
        small = [value for value in values if 0 < value <= _LARGEST_COEFFICIENT]
        return bool(scaled) and any(all(_has_share(s, value) for s in scaled) for value in small)


# ---------------------------------------------------------------------- by name


def _with_wrappers(optimizer: Any) -> list[Any]:
    """Return an optimizer with those inside it, and under the prefix also those around it."""
    found = [optimizer]
    _extend(found, lambda each: getattr(each, "__dict__", {}).values())
    if UNDER_PREFIX.is_set():
        _extend(found, _holders)
    others = (each for each in found[1:] if not type(each).__module__.startswith("consensus_opt."))
    return [optimizer, *others]


def _extend(found: list[Any], neighbours: Callable[[Any], Iterable[Any]]) -> None:
    """Append the optimizers that can be reached from those in the list."""
    for each in found:
        for other in neighbours(each):
            if _is_optimizer(other) and not any(other is known for known in found):
                found.append(other)


def _holders(value: Any) -> list[Any]:
    """Return the objects with this attribute: the prefix sees only the ``step`` that LARC calls."""
    direct = gc.get_referrers(value)
    return [*direct, *gc.get_referrers(*(each for each in direct if type(each) is dict))]


def _is_optimizer(value: Any) -> bool:
    kind = type(value)
    is_other = issubclass(kind, torch.optim.lr_scheduler.LRScheduler | torch.nn.Module)
    return callable(getattr(kind, "step", None)) and not is_other


def _is_known(optimizer: Any) -> bool:
    return type(optimizer).__module__.startswith("torch.optim.")


def _is_adaptive(optimizer: Any) -> bool:
    return has_setting(optimizer, "betas") or _is_adaptive_of_torch(optimizer)


def _is_adaptive_of_torch(optimizer: Any) -> bool:
    return _is_known(optimizer) and not isinstance(optimizer, torch.optim.SGD | torch.optim.ASGD)


def _is_named(optimizer: Any) -> bool:
    has_name = any(_CLASS.search(kind.__name__) for kind in type(optimizer).__mro__)
    return has_name or any(_SETTING.match(name) and value for name, value in _settings(optimizer))


def _settings(optimizer: Any) -> Iterator[tuple[str, Any]]:
    """Yield the plain numbers in an optimizer's attributes and in its groups."""
    attributes = getattr(optimizer, "__dict__", {})
    for each in attributes, *attributes.get("param_groups", ()):
        yield from ((str(k), value) for k, value in each.items() if isinstance(value, int | float))


# ---------------------------------------------------------------------- by its updates


def _see(parameter: Any, group: dict[str, Any], batch: tuple[int, ...]) -> _Seen:
    """Of stacked workers it takes the first, and of a sharded tensor this rank's part."""
    first = (0,) * len(batch)
    x = local(parameter)[first]
    gradient = local(parameter.grad)[first]
    decay = _number(group.get("weight_decay"))
    norm, plain, decayed = (float(each.norm()) for each in (x, gradient, gradient + decay * x))
    samples = sample(parameter, batch), sample(parameter.grad, batch)
    settings = _number(group.get("lr")), _number(group.get("momentum"))
    return _Seen(parameter, *samples, norm, (plain, decayed, plain + decay * norm), *settings)


def _number(value: Any) -> float:
    return float(value) if isinstance(value, int | float | Tensor) else 0.0


def _scaled(steps: list[_Step]) -> list[_Step]:
    """Leave out the tensors that take a step of SGD, with or without Nesterov's momentum."""
    return [s for s in steps if not _is_near(s.coefficient, 1, 1 + s.seen.momentum)]


def _has_share(step: _Step, coefficient: float) -> bool:
    forms = coefficient, coefficient * (1 + step.seen.momentum), coefficient / step.seen.lr
    return any(_is_near(share, *forms) for share in step.shares)


def _is_near(value: float, *others: float) -> bool:
    return any(abs(value - other) <= _SAME * other for other in others)


def _have_one_share(steps: list[_Step]) -> bool:
    """Tell whether the scaled tensors move by one share of their norms, and not by chance.

    Other optimizers give all tensors one coefficient, one length of step, or one length per value.
    """
    scaled = _scaled(steps)
    if len(scaled) < 2:
        return False
    spread = min(map(_spread, np.stack([each.shares for each in scaled], 1)))
    others = (
        [each.coefficient for each in scaled],
        [each.seen.norm for each in scaled],
        [each.seen.norm / local(each.seen.tensor).numel() ** 0.5 for each in scaled],
    )
    return spread < _SAME and all(_spread(each) > _CONTRAST * spread for each in others)


def _spread(values: Any) -> float:
    return float(np.ptp(values) / np.max(values))
