"""Tells the training pass from all other uses of the weights.

It is a call of a module in training mode that records gradients, and lasts until the backward pass.
Any other use counts once a gradient has come back through it, and a step has followed.
"""

from functools import partial
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from consensus_opt.prefix.parameter_keys import by_parameter
from consensus_opt.rounds.parameters import unwrapped


class Passes:
    """Where the script is in its step, and which of its uses have trained.

    Attributes:
        awaits_backward: Whether a training pass has begun, and its backward pass has not ended.
        has_gradients: Whether a backward pass of the training has come since the last step.
        count: The training passes so far.
        compiled: The calls of compiled functions that have recorded gradients outside of those.
    """

    def __init__(self) -> None:
        self.awaits_backward = False
        self.has_gradients = False
        self.count = 0
        self.compiled = 0
        self._training_uses = by_parameter()  # their names, by module or by weight
        self._reached = by_parameter()  # likewise, by a gradient since the last step

    def trains(self, module: nn.Module) -> bool:
        """Tell whether a call of this module that begins now belongs to the training pass."""
        if not torch.is_grad_enabled() or not any(p.requires_grad for p in module.parameters()):
            return False
        module = unwrapped(module)
        if module.training:
            self._training_uses.pop(module, None)
            self._reached.pop(module, None)
        return module.training or self.awaits_backward or module in self._training_uses

    def has_trained(self, weight: Tensor, name: str) -> bool:
        """Tell whether a function of this name, called now with this weight, is part of it."""
        return torch.is_grad_enabled() and name in self._training_uses.get(weight, ())

    def begin(self) -> None:
        self.awaits_backward = True
        self.count += 1

    def observe(self, results: Any, used: nn.Module | Tensor, name: str) -> None:
        """Find out whether a gradient comes back through the results of any other use."""
        for each in tree_leaves(results) if torch.is_grad_enabled() else ():
            if isinstance(each, Tensor) and each.grad_fn is not None:
                each.grad_fn.register_prehook(partial(self._note_gradient, ref(used), name))

    def _note_gradient(self, used: ref[Any], name: str, _: Any) -> None:
        if (found := used()) is not None:
            self._reached.setdefault(found, set()).add(name)

    def note_step(self) -> None:
        """Take note that an optimizer has used the gradients."""
        self.awaits_backward = False
        self.has_gradients = False
        self.count += bool(self._reached)
        for used, names in self._reached.items():
            self._training_uses.setdefault(used, set()).update(names)
        self._reached.clear()
