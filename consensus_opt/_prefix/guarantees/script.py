"""Follows what a script does between its steps: its passes, and its reads and loads of a model."""

from __future__ import annotations

import threading
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.compiler import is_dynamo_compiling
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt._prefix.guarantees.calls import OutermostCalls, is_traced
from consensus_opt._prefix.guarantees.collectives import ScriptCollectives, report_transfers
from consensus_opt._prefix.guarantees.common_model import CommonModel
from consensus_opt._prefix.guarantees.passes import Passes, Purpose
from consensus_opt._prefix.notices import say_on_rank_0
from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import wrap

_UNSEEN = (
    "The script's training pass runs no hook of a module, as inside a compiled function. So there "
    "is no common model, and until the last step each rank evaluates and saves its own."
)
_LIKE_TEACHER = (
    "The script's evaluations begin with the same kind of pass as each of its steps, which gets "
    "the worker's own weights. So the ranks' results may differ; a larger batch for evaluations "
    "tells the two apart."
)


class Listener(Protocol):
    """What the hooks need of a ``Supervisor``."""

    @property
    def is_active(self) -> bool: ...
    def before_backward(self) -> None: ...
    def after_backward(self) -> None: ...
    def note_collective(self, arguments: list[Any], ranks: Collection[int]) -> None: ...


class ScriptHooks:
    """The one observer of a process. Its dictionaries are sets that keep their order.

    Attributes:
        listeners: Those of the living optimizers with local steps.
        common_models: Those of the living models.
        trained: Its keys are the parameters that such optimizers have held.
        trained_modules: The modules that the script has called in order to train them.
        has_shown_nan: Whether the latest backward pass has given any optimizer NaN on purpose.
    """

    def __init__(self) -> None:
        self.listeners: WeakKeyDictionary[Any, None] = WeakKeyDictionary()
        self.common_models: WeakKeyDictionary[CommonModel, None] = WeakKeyDictionary()
        self.trained: Any = WeakIdKeyDictionary()
        self.trained_modules: Any = WeakIdKeyDictionary()
        self.has_shown_nan = False
        self.passes = Passes()
        self.collectives = ScriptCollectives()
        self._calls = OutermostCalls(self._begin_pass, self._end_pass)
        self._purpose = Purpose.OTHER
        self._is_in_backward = False

    def install(self, has_common_model: bool) -> None:
        """Patch torch, before the script compiles its model: later hooks would recompile it."""
        wrap(torch.autograd, "backward", self.backward)
        wrap(nn.Module, "state_dict", self._read)
        wrap(nn.Module, "__getstate__", self._read)
        report_transfers(self.note_collective)
        if not has_common_model:
            return
        wrap(torch.autograd, "grad", self._differentiate)
        wrap(nn.Module, "load_state_dict", self._load)
        wrap(nn.Module, "_apply", self._move)
        self._calls.install()
        warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global")

    def note_step(self, optimizer: int, is_first: bool) -> None:
        """Take note of a step, and of the thread that trains."""
        self._calls.thread = threading.get_ident()
        self.passes.note_step(optimizer, is_first)

    def note_collective(self, arguments: list[Any], ranks: Collection[int]) -> None:
        """Take note of a call in which the script sends these tensors between these ranks."""
        for each in self._active():
            each.note_collective(arguments, ranks)

    @contextmanager
    def own_weights(self) -> Iterator[None]:
        """Return a block in which the model keeps this worker's own weights."""
        self.hide()
        with self._calls.nested():
            yield

    def hide(self) -> None:
        """Give all models this worker's own weights."""
        for each in list(self.common_models):
            each.hide()

    def show(self, is_wanted: Callable[[CommonModel], bool]) -> list[CommonModel]:
        """Put these common models in place, if the script is between its passes; return them."""
        if not self.common_models or not self._is_idle():
            return []
        found = [each for each in list(self.common_models) if each.is_current and is_wanted(each)]
        self._show(found)
        return found

    def _is_idle(self) -> bool:
        """Tell whether the script is in no call during which the weights must stay as they are."""
        return not (self._calls.depth or is_traced()) and self._calls.is_own_thread

    def _show(self, common_models: list[CommonModel]) -> None:
        for each in common_models:
            if Connection.is_in_use:  # the script has gone on with a method of its own
                each.retire()
            elif self.passes.sees_training:
                each.show(is_whole_read=True)
            elif each.has_values:
                say_on_rank_0(_UNSEEN)

    # ------------------------------------------------------------------ forward passes

    def _begin_pass(self, module: nn.Module, arguments: Any) -> None:
        self._purpose = self.passes.classify(module, arguments)
        if self._purpose is Purpose.EVALUATION:
            self._show([each for each in list(self.common_models) if _is_in(each, module)])
            if self.passes.has_mistaken_evaluation and self._active():
                say_on_rank_0(_LIKE_TEACHER)
        elif self._purpose is not Purpose.OTHER:
            self.hide()
        if self._purpose is Purpose.TRAINING:
            self.trained_modules[module] = None

    def _end_pass(self) -> None:
        if self._purpose not in (Purpose.TRAINING, Purpose.TEACHING):
            return
        for each in list(self.common_models):
            if each.is_current:
                each.statistics.note()

    # ------------------------------------------------------------------ backward passes

    def backward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Surround an outermost backward pass, with the averaging that its engine does in it."""
        if is_dynamo_compiling() or self._is_in_backward or not self._calls.is_own_thread:
            return original(*args, **kwargs)
        self._before_backward()
        try:
            result = original(*args, **kwargs)
        finally:
            self._is_in_backward = False
            self._calls.change_depth(-1)
        self._after_backward()
        return result

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_backward(self) -> None:
        self._restore_for_backward()
        self.passes.note_backward()
        for each in self._active():
            each.before_backward()
        self._is_in_backward = True
        self._calls.change_depth(1)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_backward(self) -> None:
        self.has_shown_nan = False
        for each in self._active():
            each.after_backward()

    def _active(self) -> list[Listener]:
        return [each for each in list(self.listeners) if each.is_active]

    def _differentiate(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not is_dynamo_compiling():
            self._restore_for_backward()
        return original(*args, **kwargs)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _restore_for_backward(self) -> None:
        """Give a backward pass the weights of its forward pass, if the script has looked since."""
        if self.passes.awaits_backward and self._is_idle():
            self.hide()

    # ------------------------------------------------------------------ the whole model

    def _read(self, original: Any, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        """Precede ``state_dict()``, and the copying or pickling of a module."""
        if not is_dynamo_compiling():
            self.show(lambda each: each.holds(module) and _is_readable(each))
        return original(module, *args, **kwargs)

    def _move(self, original: Any, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        """Precede ``to()`` and ``half()``, after which every weight looks written."""
        if not is_dynamo_compiling():
            self.show(lambda each: each.holds(module) and _is_readable(each))
        return original(module, *args, **kwargs)

    def _load(self, original: Any, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        """Load over the common model. If the script loads just that, training goes on unchanged."""
        if not is_dynamo_compiling():
            self.show(lambda each: _is_in(each, module) and _is_readable(each))
        return original(module, *args, **kwargs)


def _is_in(common_model: CommonModel, module: nn.Module) -> bool:
    return common_model.is_current and any(map(common_model.holds, module.modules()))


def _is_readable(common_model: CommonModel) -> bool:
    return common_model.weights.has_whole_tensors
