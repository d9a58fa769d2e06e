"""Callbacks for a hook that runs inside a backward pass."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch


def is_in_backward() -> bool:
    """Tell whether this thread runs a backward pass, or one of its final callbacks."""
    return torch._C._current_graph_task_id() >= 0


def after_node(callback: Callable[[], None]) -> None:
    """Call back when the running autograd node and all its hooks have ended; now if none runs."""
    node: Any = torch._C._current_autograd_node()
    if node is None:
        callback()
        return

    def once(*_: object) -> None:
        handle.remove()
        callback()

    handle = node.register_hook(once)


def after_backward(callback: Callable[[], None]) -> None:
    """Call back before the script's own call of ``backward()`` returns."""
    torch.autograd.Variable._execution_engine.queue_callback(partial(_at_end_of_pass, callback))


def _at_end_of_pass(callback: Callable[[], None]) -> None:
    """Call back if the outermost backward pass has ended, or else queue the call again.

    Reentrant checkpointing runs a nested pass for each segment, inside a node of the outer pass.
    """
    if torch._C._current_autograd_node() is None:
        callback()
    else:
        after_node(partial(after_backward, callback))
