"""Notices, during the run, that a script saves one worker's model and never forms the mean.

A call of ``state_dict()`` alone proves nothing: each rank may save its own state for an exact
resume. The warning comes only if the model is in evaluation mode, as after a validation, or if
some workers do not make that call.
"""

from contextlib import ExitStack
from typing import Any

import torch
from torch import nn

from consensus_opt.patching import WeakHook
from consensus_opt.worker.context import Context
from consensus_opt.worker.log.run_log import ADVICE, RunLog

WARNING = (
    "state_dict() has returned one worker's own model, and the mean model has not been formed; "
    + ADVICE
)


class OwnSaves:
    """Follows the calls of ``state_dict()`` of an optimizer and of its model."""

    def __init__(self, log: RunLog) -> None:
        self._log = log
        self._layer: nn.Module | None = None
        self._hooks = ExitStack()
        self._has_started = False
        self._is_stopped = False
        self._was_saved = False
        self._was_evaluated = False

    def start(self, context: Context) -> None:
        """Hook a layer, which ``state_dict()`` reaches through any wrapper of the model."""
        if self._is_stopped or self._has_started or context.transport.size == 1:
            return
        self._has_started = True
        modules = (*model.modules() for model in context.inventory.models[:1])
        layers = [module for module in modules if list(module.parameters(recurse=False))]
        if layers and not isinstance(layers[-1], torch.jit.ScriptModule):  # which takes no hooks
            self._layer = layers[-1]
            register: Any = self._layer.register_state_dict_pre_hook
            self._hooks.enter_context(register(WeakHook(self.note)))

    def note(self, *_: object) -> None:
        if self._has_started and not self._log.are_workers_equal:
            self._was_saved = True
            self._was_evaluated |= self._is_evaluating()

    def _is_evaluating(self) -> bool:
        return self._layer is not None and not self._layer.training

    def stop(self) -> None:
        """Remove the hook, and never warn."""
        self._is_stopped = True
        self._hooks.close()

    def check(self, context: Context, may_compare: bool) -> bool:
        """After a round, judge the saves since the previous round.

        A save in evaluation mode causes the warning. Of any other save, only a comparison shows
        whether all workers have made it. Without ``may_compare``, it waits for a later round.

        Returns:
            Whether the caller has to compare a save with the other workers.
        """
        if self._is_stopped or not self._was_saved:
            return False
        is_certain = self._was_evaluated and not self._is_evaluating()
        if is_certain:
            if context.job.is_rank_0:
                context.warn_once("own model", WARNING)
            self.stop()
        elif not may_compare:
            return False
        self._was_saved = False
        self._was_evaluated = False
        # In an elastic job, one node alone gives its state to a newcomer.
        return not (is_certain or context.is_elastic)
