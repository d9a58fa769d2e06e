"""Measures in the first steps whether an optimizer is linear in the gradients, as SGD is.

With any momentum and weight decay, the update u of such an optimizer obeys

    u_t = a g_t + b g_(t-1) + c u_(t-1) + d x_t

with the same coefficients for all values of a parameter group. A least-squares fit of these leaves
much of the update unexplained if the optimizer is adaptive, by value, by tensor or by matrix.

The fit is not possible with ZeRO, sparse gradients or half-precision weights. There a setting named
``betas`` or ``eps`` decides.
"""

from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from consensus_opt.topology.mixing_matrix import Matrix
from consensus_opt.transports.tensors import in_memory_order, local

_TENSORS, _VALUES = 32, 256
"""The sample takes this many tensors of a group, and this many values of each."""
_MIN_VALUES = 16
"""A smaller sample proves nothing, because four coefficients would fit it by chance."""
_LINEAR, _NOT_LINEAR = 1e-3, 0.1
"""If the unexplained share of the squared update lies between these, the settings decide."""
_ATTEMPTS = 16
"""A warm-up or half precision can hide the first updates in rounding error."""


class _Sample(NamedTuple):
    x: Matrix
    gradient: Matrix
    update: Matrix | None = None


class Linearity:
    """Samples gradients before an update, and judges it afterwards. Each attempt is a host sync."""

    def __init__(self) -> None:
        self._attempts = 0
        self._tensors: list[list[Tensor]] = []
        self._now: list[_Sample] = []
        self._before: list[_Sample] = []
        self._is_first = False

    @property
    def has_given_up(self) -> bool:
        return self._attempts >= _ATTEMPTS

    @torch.no_grad()
    def note_gradients(self, optimizer: Any, batch: tuple[int, ...], is_first: bool) -> None:
        """Sample the gradients now, because optimizers may overwrite them."""
        self._batch = batch
        self._is_first = is_first
        groups = ([p for p in each["params"] if is_dense(p)] for each in optimizer.param_groups)
        self._tensors = [each[:: -(-len(each) // _TENSORS)] for each in groups if each]
        self._now = [
            _Sample(self._sample(each), self._sample([p.grad for p in each]))
            for each in self._tensors
        ]

    def _sample(self, tensors: list[Any]) -> Matrix:
        return np.concatenate([sample(each, self._batch) for each in tensors])

    @torch.no_grad()
    def normalizes(self) -> bool | None:
        """Judge the update that followed those gradients; None if it shows neither."""
        self._attempts += 1 if self._now else _ATTEMPTS // 4  # ZeRO never shows its gradients
        before = self._before
        pairs = zip(self._now, self._tensors, strict=True)
        self._before = [now._replace(update=self._sample(each) - now.x) for now, each in pairs]
        has_past = [len(each.x) for each in before] == [len(each.x) for each in self._before]
        new = unexplained = rounding = 0.0
        for i, now in enumerate(self._before):
            if len(now.x) >= _MIN_VALUES:
                past = [now.x, before[i].gradient, before[i].update] if has_past else [now.x]
                new += residual(now.update, past)
                unexplained += residual(now.update, [now.gradient, *past])
                epsilon = max(torch.finfo(p.dtype).eps for p in self._tensors[i])
                rounding += epsilon**2 * float(np.square(now.x[now.update != 0]).sum())
        self._now = []
        if not new > rounding / _LINEAR:
            return None
        if unexplained < _LINEAR * new:
            return False
        is_clear = unexplained > _NOT_LINEAR * new and (has_past or self._is_first)
        return True if is_clear else None


def sample(tensor: Tensor, batch: tuple[int, ...]) -> Matrix:
    """Return evenly spaced values; of stacked workers, the first one's."""
    flat = in_memory_order(tensor, batch)[(0,) * len(batch)].flatten()
    values = flat[:: len(flat) // _VALUES + 1].to("cpu", torch.float64, copy=True)
    return values.nan_to_num_(0.0, 0.0, 0.0).numpy()


def is_dense(parameter: Tensor) -> bool:
    """Tell whether a parameter has a gradient that can be sampled at the same places."""
    gradient = parameter.grad
    if gradient is None or gradient.layout != torch.strided:
        return False
    return local(gradient).stride() == local(parameter).stride() and local(gradient).numel() > 0


def residual(values: Any, regressors: list[Any]) -> float:
    """Return the sum of squares that a least-squares fit leaves."""
    columns = np.stack([each / (np.linalg.norm(each) or 1.0) for each in regressors], 1)
    fit = columns @ np.linalg.lstsq(columns, values, rcond=None)[0]
    return float(np.square(values - fit).sum())
