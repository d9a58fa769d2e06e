"""Records the losses of an unedited script, under a method that pushes the workers apart.

The loss is taken from the script's call of ``backward()``. From these records, ``consensus-opt
report`` tells whether the model underfits.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from consensus_opt.patching import instances, patched, wrap

if TYPE_CHECKING:
    from consensus_opt.optimizer import ConsensusOptimizer


class ScriptLosses:
    """Keeps the loss of the latest backward pass for the optimizer that steps next."""

    def __init__(self) -> None:
        self._scalers: list[GradScaler] | None = None  # None while no records want the losses
        self._latest: Tensor | None = None
        self._is_in_backward = False

    def follow(self, optimizer: ConsensusOptimizer) -> None:
        """Give this ConsensusOptimizer a loss before each step, if its records need one."""
        if optimizer.method.pushes and optimizer.workers.monitor.sinks:
            if self._scalers is None:
                wrap(torch.autograd, "backward", self.backward)
            self._scalers = [scaler for scaler in instances(GradScaler) if scaler.is_enabled()]
            optimizer.register_step_pre_hook(self._before_step)

    def backward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Surround a backward pass. Only the outermost one has the script's loss."""
        if self._is_in_backward or torch.compiler.is_dynamo_compiling():
            return original(*args, **kwargs)
        self._note(args[0] if args else None)
        with patched(self, _is_in_backward=True):
            return original(*args, **kwargs)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _note(self, differentiated: object) -> None:
        """Take note of the first argument of a backward pass, and undo its loss scale."""
        if self._scalers is None or not isinstance(differentiated, Tensor):
            return
        scales = [scaler._scale for scaler in self._scalers if scaler._scale is not None]
        if differentiated.numel() != 1 or len(scales) > 1:  # it is no loss, or its scale is unknown
            return
        loss = differentiated.detach()
        self._latest = loss / scales[0].to(loss.device) if scales else loss

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(self, optimizer: ConsensusOptimizer, *_: object) -> None:
        if optimizer.workers.rounds is not None:
            optimizer.workers.rounds.round_monitor.losses.add(self._latest)
        self._latest = None
