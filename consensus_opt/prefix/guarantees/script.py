"""Follows what a script does with its model, and keeps the rule.

The training pass and the optimizer see the worker's weights. Every other read sees the common
model. A write reaches both.
"""

import threading
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch._C import DisableTorchFunctionSubclass
from torch._dynamo.eval_frame import OptimizeContext
from torch.compiler import is_dynamo_compiling
from torch.utils.weak import WeakIdKeyDictionary

from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import wrap
from consensus_opt.prefix.guarantees.calls import OutermostCalls, is_traced
from consensus_opt.prefix.guarantees.collectives import ScriptCollectives
from consensus_opt.prefix.guarantees.common_model import CommonModel
from consensus_opt.prefix.guarantees.passes import Passes
from consensus_opt.prefix.guarantees.touches import Watch
from consensus_opt.prefix.guarantees.writes import Call
from consensus_opt.prefix.losses import ScriptLosses
from consensus_opt.prefix.parameter_keys import by_parameter, released
from consensus_opt.rounds.parameters import unwrapped


class ScriptHooks:
    """The one observer of a process. Its dictionaries are sets that keep their order.

    Attributes:
        listeners: The supervisors of the living optimizers with local steps.
        common_models: The common models of the living models.
        trained: Its keys are the parameters that such optimizers have held.
        trained_modules: The modules that the script has called in order to train them.
        other_modules: Those that it has called otherwise, or has made as copies.
        find_views: Lets the views that the script holds of some weights be watched too.
        has_shown_nan: Whether the latest backward pass has given any optimizer NaN on purpose.
    """

    def __init__(self) -> None:
        self.listeners: WeakKeyDictionary[Any, None] = WeakKeyDictionary()
        self.common_models: WeakKeyDictionary[CommonModel, None] = WeakKeyDictionary()
        self.trained = by_parameter()
        self.trained_modules: Any = WeakIdKeyDictionary()
        self.other_modules: Any = WeakIdKeyDictionary()
        self.has_shown_nan = False
        self.passes = Passes()
        self.losses = ScriptLosses()
        self.collectives = ScriptCollectives()
        self._calls = OutermostCalls(self._begin_pass, self._end_pass)
        self._watch = Watch(self._use)
        self.find_views = self._watch.find_views
        self._is_training_pass = False
        self._is_in_backward = False

    def install(self) -> None:
        """Patch torch, before the script compiles its model: later hooks would recompile it."""
        wrap(torch.autograd, "backward", self.backward)
        wrap(torch.autograd, "grad", self._differentiate)
        wrap(nn.Module, "_apply", partial(_allow_swaps, False))  # it calls itself for submodules
        wrap(nn.Module, "load_state_dict", partial(_allow_swaps, True))
        for name in "state_dict", "load_state_dict", "_apply":
            wrap(nn.Module, name, self._use_whole)
        (clipping,) = nn.utils.clip_grad_norm_.__closure__ or ()
        wrap(clipping, "cell_contents", self._use_gradients)
        wrap(torch.amp.grad_scaler.GradScaler, "_unscale_grads_", self._use_gradients)
        for owner in nn.Module, torch.optim.Optimizer:
            wrap(owner, "zero_grad", self._use_gradients)
        wrap(torch.export, "export", self._export)
        wrap(nn.Module, "__setstate__", self._copy)
        wrap(OptimizeContext, "__init__", self._compile)
        self._calls.install()
        warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global")

    def note_step(self) -> None:
        """Take note of a step, and of the thread that trains."""
        self._calls.thread = threading.get_ident()
        self.passes.note_step()

    def note_collective(self, arguments: list[Any], ranks: Collection[int]) -> None:
        """Take note of a call in which the script sends these tensors between these ranks."""
        with DisableTorchFunctionSubclass():
            for each in self._active():
                each.fall_back.update.note_transfer(arguments, ranks)

    def _active(self) -> list[Any]:
        return [each for each in list(self.listeners) if each.is_active]

    # ------------------------------------------------------------------ which weights are in place

    def hide(self) -> None:
        """Give all models this worker's own weights, until ``watch()`` or the next pass."""
        self._watch.stop()
        for each in list(self.common_models):
            each.hide()

    @contextmanager
    def own_weights(self) -> Iterator[None]:
        """Return a block in which the model keeps this worker's own weights."""
        self.hide()
        with self._unwatched():
            yield

    def show(self, is_wanted: Callable[[CommonModel], bool]) -> None:
        """Put these common models in place, if the script is between its passes."""
        if self._is_idle():
            with self._unwatched():
                for each in filter(is_wanted, self._current()):
                    each.show()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def watch(self) -> None:
        """See each use of a weight from now on, unless a pass is under way."""
        if self._is_idle() and not self.passes.awaits_backward:
            self._watch.start(self._current())

    @contextmanager
    def _unwatched(self) -> Iterator[None]:
        self._watch.stop()
        self._calls.change_depth(1)
        try:
            yield
        finally:
            self._calls.change_depth(-1)
            self.watch()

    def _is_idle(self) -> bool:
        """Tell whether the script is in no call during which the weights must stay as they are."""
        return not (self._calls.depth or is_traced()) and self._calls.is_own_thread

    def _current(self) -> list[CommonModel]:
        if Connection.is_in_use:  # the script has gone on with a method of its own
            for each in list(self.common_models):
                each.retire()
        return [each for each in list(self.common_models) if each.is_available]

    # ------------------------------------------------------------------ single weights

    def _use(self, call: Call, tensors: list[Tensor]) -> Any:
        """Make a call that reads or writes these weights, or views of weights."""
        if not self._calls.is_own_thread or is_traced():
            return call.run()
        with DisableTorchFunctionSubclass():
            weights = list(map(self._watch.owner, tensors))
            if any(self.passes.has_trained(each, call.name) for each in weights):
                self._train()
                return call.run()
            models = self._current()
            for part in call.by_element() if call.is_repeatable_write else (call,):
                used = list(map(self._watch.owner, part.tensors()))
                for model in models:
                    model.use(part, used)
        result = call.run()
        with DisableTorchFunctionSubclass():
            for weight in weights:
                self.passes.observe(result, weight, call.name)
                for model in models:
                    model.note_result(weight, call, result)
        return result

    # ------------------------------------------------------------------ forward passes

    def _begin_pass(self, module: nn.Module) -> None:
        self._is_training_pass = self.passes.trains(module)
        if self._is_training_pass:
            self.trained_modules[module] = None
            self._train()
        elif called := [each for each in self._current() if each.is_in(module)]:
            self._watch.stop()
            for each in called:
                each.show()
        else:
            self.other_modules[module] = None

    def _train(self) -> None:
        self.passes.begin()
        self.hide()
        for each in list(self.common_models):
            each.begin_training()

    def _end_pass(self, module: nn.Module, outputs: Any) -> None:
        if self._is_training_pass:
            for each in list(self.common_models):
                if each.is_current:
                    each.statistics.note()
        elif self.passes.awaits_backward:
            self.hide()
        elif not self._watch.is_on:
            self.passes.observe(outputs, unwrapped(module), "forward")
            self.watch()

    def _compile(self, original: Any, context: Any, /, *args: Any, **kwargs: Any) -> None:
        original(context, *args, **kwargs)
        context.enter_exit_hooks.append(self._enter_compiled)

    def _enter_compiled(self) -> Callable[[], None]:
        """Precede a compiled function, whose uses nobody sees; return what has to follow it."""
        if not self._is_idle() or self.passes.awaits_backward:
            if self._calls.is_own_thread:
                self._watch.stop()
            return lambda: None
        if not self.passes.has_gradients:  # otherwise it is the optimizer's
            self.show(lambda _: True)
        self._watch.stop()
        self._calls.change_depth(1)
        nodes = torch.autograd._get_sequence_nr()  # type: ignore[attr-defined]

        def leave() -> None:
            self.passes.compiled += torch.autograd._get_sequence_nr() != nodes  # type: ignore[attr-defined]
            self._calls.change_depth(-1)
            self.watch()

        return leave

    # ------------------------------------------------------------------ backward passes

    def backward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Surround an outermost backward pass, with the averaging that its engine does in it."""
        if is_dynamo_compiling() or self._is_in_backward or not self._calls.is_own_thread:
            return original(*args, **kwargs)
        self.losses.note(args[0] if args else None)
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
        self._watch.stop()
        for each in self._active():
            each.bad_steps.before_backward()
        self._is_in_backward = True
        self._calls.change_depth(1)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_backward(self) -> None:
        self.has_shown_nan = False
        self.passes.has_gradients |= self.passes.awaits_backward
        self.passes.awaits_backward = False
        for each in self._active():
            each.after_backward()
        self.watch()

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

    def _use_whole(self, original: Any, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        """Surround ``state_dict()``, a load and ``to()``, which all act on the common model."""
        if is_dynamo_compiling() or not (self.common_models and self._is_idle()):
            return original(module, *args, **kwargs)
        self.show(lambda each: each.weights.has_whole_tensors and each.is_in(module))
        with self._unwatched():
            return original(module, *args, **kwargs)

    def _export(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        self.show(lambda each: each.weights.has_whole_tensors)
        with self._unwatched():
            return original(*args, **kwargs)

    def _use_gradients(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Pause the watch for a loop over all gradients, which is then several times as fast."""
        if is_dynamo_compiling() or not (self._watch.is_on and self._is_idle()):
            return original(*args, **kwargs)
        with self._unwatched():
            return original(*args, **kwargs)

    def _copy(self, original: Any, module: nn.Module, state: Any) -> None:
        original(module, state)
        self.other_modules[module] = None


def _allow_swaps(
    with_submodules: bool, original: Any, module: nn.Module, /, *args: Any, **kwargs: Any
) -> Any:
    """Surround ``to()`` and a load, in which torch may swap the contents of parameters."""
    if is_dynamo_compiling():
        return original(module, *args, **kwargs)
    with released(nn.Module.parameters(module, with_submodules)):
        return original(module, *args, **kwargs)
