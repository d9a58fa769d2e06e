"""Muon for the GPT's hidden matrices and AdamW for the rest, as one optimizer."""

from collections.abc import Iterable

from torch import Tensor
from torch.optim import AdamW, Optimizer

from benchmarks.quality.optimizers import Muon


class MuonWithAdamW(Optimizer):
    """AdamW has half of Muon's rate, and both decay the weights by 0.1."""

    def __init__(
        self, parameters: Iterable[Tensor], lr: float, betas: tuple[float, float] = (0.9, 0.95)
    ) -> None:
        parameters = list(parameters)
        # The GPT's first two tensors are its embeddings, and the last two its head.
        hidden = dict.fromkeys(each for each in parameters[2:-2] if each.dim() == 2)
        rest = [each for each in parameters if each not in hidden]
        self._both = Muon([*hidden], lr), AdamW(rest, lr / 2, betas, weight_decay=0.1, fused=True)
        super().__init__([each.param_groups[0] for each in self._both], {})  # the same dictionaries
        for each in self._both:
            each.state = self.state

    def step(self, closure: None = None) -> None:
        for each in self._both:
            each.step()
