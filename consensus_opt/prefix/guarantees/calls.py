"""Finds the outermost calls of modules, at no cost to the layers inside them.

torch's global hook also sees a wrapper that the script makes later, and it leaves no trace in a
model that the script copies, pickles or compiles with TorchScript. But it adds 10 microseconds to
each layer. So it is suspended during a call, whose end a temporary hook on the module reports.
"""

import sys
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch._dynamo.eval_frame import skip_code
from torch.compiler import is_dynamo_compiling
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from consensus_opt.patching import WeakHook


def is_traced() -> bool:
    """Tell whether TorchScript or a compiler records the present call."""
    return torch.jit.is_tracing() or torch.compiler.is_compiling()  # type: ignore[attr-defined,no-untyped-call]


class OutermostCalls:
    """Reports the beginning and the end of each outermost call in the thread that trains.

    Attributes:
        thread: The identifier of that thread.
        depth: The number of calls that it is in, and of blocks in which none counts as outermost.
    """

    def __init__(
        self, begin: Callable[[nn.Module], None], end: Callable[[nn.Module, Any], None]
    ) -> None:
        self.thread = threading.get_ident()
        self.depth = 0
        self._begin = begin
        self._end = end
        self._hook = self._enter  # one object, which the guards of compiled code compare
        self._global: RemovableHandle | None = None
        self._temporary: list[RemovableHandle] = []
        self._open_calls = 0  # of the outermost module, which may call itself

    def install(self) -> None:
        # Dynamo may inline these hooks, but compiles none of them alone.
        for hook in self._enter, self._enter_again, self._leave, WeakHook.__call__:
            skip_code(hook.__code__)
        self._global = register_module_forward_pre_hook(self._hook)

    @property
    def is_own_thread(self) -> bool:
        return threading.get_ident() == self.thread

    def change_depth(self, change: int) -> None:
        """Enter or leave such a block; the global hook keeps its key, for compiled code's sake."""
        self.depth += change
        if self._global is not None:
            hooks: Any = self._global.hooks_dict_ref()
            if self.depth:
                hooks.pop(self._global.id, None)
            else:
                hooks[self._global.id] = self._hook

    def _enter(self, module: nn.Module, _: Any) -> None:
        if not is_dynamo_compiling() and self.is_own_thread:
            self._open(module)

    def _enter_again(self, *_: Any) -> None:
        if not is_dynamo_compiling() and self.is_own_thread and self._open_calls:
            self._open_calls += 1

    def _leave(self, module: nn.Module, _: Any, outputs: Any) -> None:
        if not is_dynamo_compiling() and self.is_own_thread and self._open_calls:
            self._close(module, outputs)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _open(self, module: nn.Module) -> None:
        if is_traced():
            return
        self._remove_temporary_hooks()
        self.change_depth(1)
        self._open_calls = 1
        # A TorchScript module overrides these methods to refuse, but runs such hooks all the same.
        self._temporary = [
            nn.Module.register_forward_hook(module, WeakHook(self._leave), always_call=True),
            nn.Module.register_forward_pre_hook(module, WeakHook(self._enter_again)),
        ]
        self._begin(module)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _close(self, module: nn.Module, outputs: Any) -> None:
        self._open_calls -= 1
        if self._open_calls:
            return
        # After an error torch iterates over the forward hooks themselves, so that one has to stay.
        self._remove_temporary_hooks(keep=0 if sys.exc_info()[0] is None else 1)
        self.change_depth(-1)
        self._end(module, outputs)

    def _remove_temporary_hooks(self, keep: int = 0) -> None:
        while len(self._temporary) > keep:
            self._temporary.pop().remove()
