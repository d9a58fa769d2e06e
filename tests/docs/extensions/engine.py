"""An engine of your own, for an optimizer that updates fp32 master copies of bf16 weights.

The masters require a gradient, because the package averages only tensors that do.
"""

from typing import Any

import torch
from torch import Tensor, nn

from consensus_opt import ConsensusOptimizer, StackedTransport, local_sgd
from consensus_opt.worker.engine import Engine


class MasterSGD(torch.optim.SGD):
    """SGD for bf16 weights that steps on fp32 masters."""

    def __init__(self, weights: list[Tensor], lr: float) -> None:
        self.weights = weights
        self.masters = [weight.detach().float().requires_grad_() for weight in weights]
        super().__init__(self.masters, lr)

    def step(self, closure: Any = None) -> None:
        for master, weight in zip(self.masters, self.weights, strict=True):
            master.grad = None if weight.grad is None else weight.grad.float()
        super().step()
        self.write_weights()

    @torch.no_grad()
    def write_weights(self) -> None:
        for master, weight in zip(self.masters, self.weights, strict=True):
            weight.copy_(master)


class MasterEngine(Engine):
    """Finds the masters in ``param_groups``, and copies them to the weights."""

    def weights(self) -> list[Tensor]:
        return self.optimizer.weights

    def refresh(self) -> None:  # a round has changed the masters
        self.optimizer.write_weights()


weight = nn.Parameter(torch.randn(4, 8).bfloat16())  # four workers, one in each row
inner = MasterSGD([weight], lr=0.1)
optimizer = ConsensusOptimizer(
    inner, local_sgd(period=2), transport=StackedTransport(4), engine=MasterEngine(inner)
)
for _ in range(2):
    weight.grad = torch.randn(4, 8).bfloat16()
    optimizer.step()
assert torch.equal(weight, weight[:1].expand(4, 8))  # all workers have the mean
assert torch.equal(weight, inner.masters[0].bfloat16())
