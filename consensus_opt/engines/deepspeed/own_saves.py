"""Lets a script that saves its optimizer with ``torch.save`` resume the method's schedule.

Each of DeepSpeed's optimizer wrappers puts the state dict of the basic (innermost) optimizer into
its own. So the basic optimizer carries the clock and the controller's state, as text in its first
parameter group. The method's tensors differ from worker to worker, and only
``engine.save_checkpoint()`` keeps them.
"""

import warnings
from typing import Any
from weakref import ref

from torch.optim import Optimizer

from consensus_opt.engines.deepspeed.optimizer import EngineOptimizer
from consensus_opt.optimizer import KEY, state_dicts
from consensus_opt.patching import patched


def take_carried(optimizer: Any) -> dict[str, Any] | None:
    """Remove and return what a script has loaded into its optimizer before ``initialize``."""
    return state_dicts.take_carried(optimizer) if isinstance(optimizer, Optimizer) else None


class OwnSaves:
    """Adds the method's state to an engine's basic optimizer, and follows a load of it.

    Attributes:
        is_on: Whether the state is added. It is False during the engine's own saves and loads,
            which have separate files for that state.
    """

    def __init__(self, engine: Any, consensus: EngineOptimizer) -> None:
        self.is_on = True
        self._consensus = ref(consensus)  # the script's optimizer may outlive the engine
        basic = engine.basic_optimizer
        if isinstance(basic, Optimizer) and hasattr(basic, "_optimizer_state_dict_post_hooks"):
            basic.register_state_dict_post_hook(self._add_clock)
            basic.register_load_state_dict_post_hook(self._after_load)
        for name in "save_checkpoint", "load_checkpoint":
            setattr(engine, name, patched(self, is_on=False)(getattr(engine, name)))

    def load(self, carried: dict[str, Any] | None) -> None:
        """Go on from the state that a first parameter group has carried, if it has any."""
        consensus = self._consensus()
        if carried is None or consensus is None:
            return
        with warnings.catch_warnings():
            if not consensus._is_scripts_own:  # as under DDP, an unedited script saves no more
                warnings.filterwarnings("ignore", "training goes on without")
            consensus.load_state_dict({KEY: carried})

    def _add_clock(self, _: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
        consensus = self._consensus()
        if consensus is None or not self.is_on:
            return state
        return state_dicts.without_entry(consensus.workers.with_state(state))

    def _after_load(self, optimizer: Optimizer) -> None:
        if self.is_on and self._consensus() is not None:
            self.load(state_dicts.take_carried(optimizer))
