"""Notices, during the run, that a script saves one worker's model and never forms the mean.

A call of ``state_dict()`` alone proves nothing: each rank may save its own state for an exact
resume. The warning comes only if some workers do not make that call.
"""

from contextlib import ExitStack
from typing import Any

import torch

from consensus_opt.patching import WeakHook
from consensus_opt.rounds.context import Context
from consensus_opt.rounds.monitoring.run_log import ADVICE, RunLog

_WARNING = (
    "state_dict() has returned one worker's own model, and the mean model has not been formed; "
    + ADVICE
)


class OwnSaves:
    """Follows the calls of ``state_dict()`` of an optimizer and of its model."""

    def __init__(self, log: RunLog) -> None:
        self._log = log
        self._hooks = ExitStack()
        self._has_started = self._is_stopped = self._was_saved = False

    def start(self, context: Context) -> None:
        """Hook a layer, which ``state_dict()`` reaches through any wrapper of the model."""
        if self._is_stopped or self._has_started or context.transport.size == 1:
            return
        self._has_started = True
        modules = (*model.modules() for model in context.inventory.models[:1])
        layers = [module for module in modules if list(module.parameters(recurse=False))]
        if layers and not isinstance(layers[-1], torch.jit.ScriptModule):  # which takes no hooks
            register: Any = layers[-1].register_state_dict_pre_hook
            self._hooks.enter_context(register(WeakHook(self.note)))

    def note(self, *_: object) -> None:
        self._was_saved |= self._has_started and not self._log.are_workers_equal

    def stop(self) -> None:
        """Remove the hook, and never warn."""
        self._is_stopped = True
        self._hooks.close()

    def check(self, context: Context) -> None:
        """After a round, let the next header compare the saves since the last one."""
        if self._is_stopped or context.is_elastic:  # there one node gives its state to a newcomer
            return
        if self._was_saved and not context.diagnostics.notes:  # other notes share the field
            context.diagnostics.note("own model", _WARNING, "saved")
            self._was_saved = False
