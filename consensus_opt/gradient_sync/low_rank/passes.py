"""Finds the training passes of a script, so that its weights have their offsets only inside them.

A pass is a call of a module in training mode, and later the backward pass through its outputs.
Between the two the weights are the true ones, so a script may fail, save or write there.

Some scripts evaluate without ``eval()``, and others train with a call under ``no_grad()``, as with
a gradient cache. Only the latter make such a call in every step, which tells the two apart.

torch's forward hooks miss Ctrl-C, and would stay in a model that the script copies or pickles. So
the outermost modules are wrapped where ``Module.compile()`` wraps them, which has neither fault.
"""

import gc
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import Any
from weakref import ref

import torch
from torch import Tensor, nn
from torch._dynamo.eval_frame import skip_code
from torch.utils._pytree import tree_leaves

from consensus_opt.backends.gradients.autograd import after_backward
from consensus_opt.transports.tensors import is_capturing
from consensus_opt.worker.parameters import WRAPPERS, unwrapped

_CALL = "_compiled_call_impl"
_DEEPEST = 2
"""If passes are missed, modules down to so many levels below the outermost are wrapped too."""
_STEPS_OF_A_CACHE = 4
"""Calls under ``no_grad()`` count as training once this many steps in a row have had one."""

type LookAhead = Callable[[bool], AbstractContextManager[None]]
"""Returns a context manager that applies the offsets; its argument is True for a backward pass."""


class Passes:
    """Wraps modules, so that their forward and backward passes run inside ``look_ahead``."""

    def __init__(self, look_ahead: LookAhead) -> None:
        self._look_ahead = look_ahead
        self._is_inside = False
        self._wrapped: list[_Call] = []
        self._depth = 0
        self._device = torch.device("cpu")
        # The calls before the first step are not watched, so a cache is assumed at first.
        self._has_call_without_gradients = True  # in this step
        self._steps_with_such_calls = _STEPS_OF_A_CACHE  # in a row

    def find(self, parameters: Iterable[Tensor], has_missed: bool = False) -> None:
        """Wrap the outermost modules that hold these parameters.

        ``has_missed`` says that some passes have bypassed the wrappers. Modules one level further
        down are then wrapped too.
        """
        parameters = list(parameters)
        self._device = parameters[0].device
        if has_missed:
            if self._depth == _DEEPEST:
                return
            self._depth += 1
        for outermost in _outermost_modules(parameters):
            for module in _entrances(outermost, self._depth):
                if not any(each.takes_calls_of(module) for each in self._wrapped):
                    self._wrapped.append(_Call(self, module))

    def frozen(self) -> list[Tensor]:
        """Return the plain parameters of the wrapped modules that get no gradient."""
        modules = (module for each in self._wrapped if (module := each.module()) is not None)
        parameters = dict.fromkeys(p for each in modules for p in each.parameters())
        return [
            p
            for p in parameters
            if type(p) is nn.Parameter and not p.requires_grad and p.is_floating_point()
            if not hasattr(p, "ds_tensor")  # ZeRO-3 gathers and frees it in the pass
        ]

    def end_step(self) -> None:
        """Count the steps in a row that have had a call without gradients."""
        if self._has_call_without_gradients:
            self._steps_with_such_calls += 1
        else:
            self._steps_with_such_calls = 0
        self._has_call_without_gradients = False

    def remove(self) -> None:
        while self._wrapped:
            self._wrapped.pop().remove()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def begin(self, module: nn.Module) -> ExitStack | None:
        """Apply the offsets if this call of a module is a training pass, or else return None.

        Hand the result to :meth:`end`, which restores the weights.
        """
        if self._is_inside or not unwrapped(module).training:
            return None
        if torch._C._is_tracing() or is_capturing(self._device):
            return None
        if not _may_record_gradients():
            self._has_call_without_gradients = True
            if self._steps_with_such_calls < _STEPS_OF_A_CACHE:
                return None
        return self._enter(is_backward=False)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def end(self, block: ExitStack, outputs: object) -> None:
        """End a forward pass, and hook its outputs so that the backward pass gets offsets too."""
        block.close()
        for output in tree_leaves(outputs):
            if isinstance(output, Tensor) and output.grad_fn is not None:
                _prepend_hook(output, self._begin_backward)

    def _enter(self, is_backward: bool) -> ExitStack:
        with ExitStack() as stack:
            stack.callback(setattr, self, "_is_inside", False)
            self._is_inside = True
            stack.enter_context(self._look_ahead(is_backward))
            return stack.pop_all()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _begin_backward(self, _: Tensor) -> None:
        if not self._is_inside and not is_capturing(self._device):
            after_backward(_EndOfBackward(self._enter(is_backward=True)))


class _EndOfBackward:
    """An autograd callback that restores the weights at the end of a backward pass.

    A backward pass that raises drops its callbacks uncalled, so ``__del__`` restores them too.
    """

    def __init__(self, block: ExitStack) -> None:
        self._block = block

    def __call__(self) -> None:
        self._block.close()

    __del__ = __call__


class _Call:
    """Intercepts the calls of a module, until it is removed or its ``Passes`` are collected."""

    def __init__(self, passes: Passes, module: nn.Module) -> None:
        self.module = ref(module)
        self._passes = ref(passes)
        self._earlier = vars(module).get(_CALL)
        vars(module)[_CALL] = self

    def takes_calls_of(self, module: nn.Module) -> bool:
        """Tell whether this wrapper is still installed; ``module.compile()`` replaces it."""
        call = vars(module).get(_CALL)
        while isinstance(call, _Call) and call is not self:
            call = call._earlier
        return call is self

    def remove(self) -> None:
        module = self.module()
        if module is not None and vars(module).get(_CALL) is self:
            vars(module)[_CALL] = self._earlier

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        module: Any = self.module()
        call = self._earlier or module._call_impl
        if torch.compiler.is_compiling():
            return call(*args, **kwargs)
        passes = self._passes()
        block = None if passes is None else passes.begin(module)
        if passes is None or block is None:
            return call(*args, **kwargs)
        outputs = None
        try:
            outputs = call(*args, **kwargs)
        finally:
            passes.end(block, outputs)
        return outputs

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        """Become None in a copy of a module whose ``__getstate__`` keeps this, as DDP's does."""
        return type(None), ()


skip_code(_Call.__call__.__code__)  # Dynamo may inline it, but must not compile it alone


def _may_record_gradients() -> bool:
    """Tell whether this call records gradients, now or when reentrant checkpointing repeats it.

    Reentrant checkpointing makes its first call inside an autograd function. Unlike ``no_grad()``,
    such a function also turns off forward-mode differentiation.
    """
    is_in_function = not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())
    return torch.is_grad_enabled() or is_in_function


def _prepend_hook(tensor: Tensor, hook: Callable[[Tensor], None]) -> None:
    """Run a hook before the tensor's others, in one of which FSDP gathers the weights."""
    handle = tensor.register_hook(hook)  # type: ignore[no-untyped-call]
    hooks = handle.hooks_dict_ref()
    for key in list(hooks)[:-1]:
        hooks[key] = hooks.pop(key)


def _outermost_modules(parameters: Iterable[Tensor]) -> list[nn.Module]:
    """Return the modules that hold some of these parameters, and are no part of another module."""
    wanted = set(map(id, parameters))
    modules = [each for each in gc.get_objects() if issubclass(type(each), nn.Module)]
    parts = {id(child) for each in modules for child in vars(each).get("_modules", {}).values()}
    found = []
    for module in modules:
        with suppress(AttributeError):  # its constructor has not run
            if id(module) not in parts and wanted.intersection(map(id, module.parameters())):
                found.append(module)
    return found


def _entrances(module: nn.Module, depth: int) -> Iterator[nn.Module]:
    """Yield a module, and those inside it that a script may call in its place."""
    yield module
    children = dict(module.named_children())
    if "_orig_mod" in children:  # Dynamo traces whatever lies inside
        return
    is_container = getattr(type(module), "forward", None) is nn.Module.forward  # TorchScript raises
    for name, child in children.items():
        if is_container or name in WRAPPERS:
            yield from _entrances(child, depth)
        elif depth:
            yield from _entrances(child, depth - 1)
