"""Optimizers that are not elementwise, for parameters whose first dimension counts the workers.

A norm or a matrix product must not reach across workers. The three that the benchmark runs most
treat all workers in one operation; `InTurn` serves any other one.
"""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

Settings = dict[str, Any]


class _Batched(Optimizer):
    """With ``stacked=False`` the parameters are those of one worker."""

    def __init__(self, parameters: Iterable[Tensor], stacked: bool, **defaults: Any) -> None:
        super().__init__(parameters, defaults)
        self.stacked = stacked

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                x = parameter if self.stacked else parameter[None]
                self._update(x, parameter.grad.view_as(x), self.state[parameter], group)

    def _update(self, x: Tensor, gradient: Tensor, state: Settings, group: Settings) -> None:
        raise NotImplementedError


def _norms(x: Tensor) -> Tensor:
    return torch.linalg.vector_norm(x, dim=tuple(range(1, x.dim())), keepdim=True)


def _average(state: Settings, name: str, value: Tensor, weight: float) -> Tensor:
    if name not in state:
        state[name] = torch.zeros_like(value)
    return state[name].lerp_(value, weight)


def _count(state: Settings) -> int:
    state["step"] = state.get("step", 0) + 1
    return state["step"]


class Muon(_Batched):
    """The rule and defaults of `torch.optim.Muon`, in fp32: many CPUs only emulate its bf16."""

    def __init__(self, parameters: Iterable[Tensor], lr: float, stacked: bool = False) -> None:
        super().__init__(parameters, stacked, lr=lr, weight_decay=0.1, momentum=0.95, eps=1e-7)

    def _update(self, x: Tensor, gradient: Tensor, state: Settings, group: Settings) -> None:
        momentum = _average(state, "momentum_buffer", gradient, 1 - group["momentum"])
        update = _orthogonal(gradient.lerp(momentum, group["momentum"]), group["eps"])
        rate = group["lr"] * max(1, x.shape[1] / x.shape[2]) ** 0.5
        x.mul_(1 - group["lr"] * group["weight_decay"]).sub_(update, alpha=rate)


def _orthogonal(matrices: Tensor, eps: float) -> Tensor:
    """Bring the singular values close to 1, by five steps of Newton and Schulz."""
    if matrices.shape[1] > matrices.shape[2]:
        return _orthogonal(matrices.mT, eps).mT
    matrices = matrices / _norms(matrices).clamp(min=eps)
    for _ in range(5):
        gram = matrices @ matrices.mT
        polynomial = gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315)
        matrices = matrices.baddbmm(polynomial, matrices, beta=3.4445)
    return matrices


class Lamb(_Batched):
    """Adam's direction, at ``lr`` times the norm of each tensor (You et al., arXiv 1904.00962)."""

    def __init__(self, parameters: Iterable[Tensor], lr: float, stacked: bool = False) -> None:
        super().__init__(parameters, stacked, lr=lr, betas=(0.9, 0.999), eps=1e-6)

    def _update(self, x: Tensor, gradient: Tensor, state: Settings, group: Settings) -> None:
        step, (beta1, beta2) = _count(state), group["betas"]
        mean = _average(state, "exp_avg", gradient, 1 - beta1) / (1 - beta1**step)
        square = _average(state, "exp_avg_sq", gradient.square(), 1 - beta2) / (1 - beta2**step)
        update, size = mean.div_(square.sqrt_().add_(group["eps"])), _norms(x)
        trust = torch.where(size > 0, size / _norms(update).clamp(min=1e-12), 1)
        x.addcmul_(update, trust, value=-group["lr"])


class Adafactor(_Batched):
    """The rule and defaults of `torch.optim.Adafactor`."""

    def __init__(self, parameters: Iterable[Tensor], lr: float, stacked: bool = False) -> None:
        eps = torch.finfo(torch.float32).eps, 1e-3
        super().__init__(parameters, stacked, lr=lr, beta2_decay=-0.8, eps=eps, d=1.0)

    def _update(self, x: Tensor, gradient: Tensor, state: Settings, group: Settings) -> None:
        step, (tiny, least_size), root = _count(state), group["eps"], x[0].numel() ** 0.5
        square, weight = gradient.square(), step ** group["beta2_decay"]
        if x.dim() > 2:
            rows = _average(state, "row_var", square.mean(-1, keepdim=True), weight)
            columns = _average(state, "col_var", square.mean(-2, keepdim=True), weight)
            variance = rows * columns / rows.mean(-2, keepdim=True).clamp(min=tiny)
        else:
            variance = _average(state, "variance", square, weight)
        update = variance.clamp(min=tiny**2).rsqrt_().mul_(gradient)
        size = (_norms(x) / root).clamp(min=least_size)
        excess = (_norms(update) / (root * group["d"])).clamp(min=1)
        x.addcmul_(update, size / excess, value=-min(group["lr"], step**-0.5))


class InTurn(Optimizer):
    """Gives each worker's slice of each parameter to an optimizer as a tensor of its own."""

    def __init__(self, make: Callable[..., Optimizer], parameters: list[Tensor], lr: float) -> None:
        self._slices = [row for each in parameters for row in each.detach()]
        self._optimizer = make(self._slices, lr=lr)
        super().__init__(parameters, dict(self._optimizer.defaults))

    def step(self, closure: None = None) -> None:
        (group,), (own,) = self.param_groups, self._optimizer.param_groups
        own.update({key: group[key] for key in self.defaults})
        gradients = (row for each in group["params"] for row in each.grad)
        for row, gradient in zip(self._slices, gradients, strict=True):
            row.grad = gradient
        self._optimizer.step()
