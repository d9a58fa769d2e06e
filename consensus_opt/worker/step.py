"""One call of ``step()``, as the worker sees it and may change it."""

from collections.abc import Callable
from typing import Any

import torch


class Step:
    """One call of ``step()``.

    Attributes:
        update: The inner optimizer's ``step``; ``before_update`` may wrap it.
        has_gradients: Whether gradients are final before the update: no closure, no loss scale.
        is_applied: Whether the update changes parameters; after an overflow it does not.
        is_compiled: Whether ``torch.compile`` traces the update. If so, a change of the optimizer's
            settings causes a recompilation.
        rate: The factor by which the update multiplies the learning rate.
    """

    has_gradients = is_applied = True
    is_compiled = False
    rate = 1.0

    def __init__(self, update: Callable[..., Any]) -> None:
        self.update = update

    def skip(self) -> None:
        """Leave the update out. A closure still runs, because it holds the script's own code."""
        self.is_applied = False
        self.update = _only_closure


def _only_closure(closure: Callable[[], Any] | None = None, *_: Any, **__: Any) -> Any:
    with torch.enable_grad():
        return closure() if callable(closure) else None
