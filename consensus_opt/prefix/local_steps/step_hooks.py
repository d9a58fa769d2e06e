"""Runs a script's hooks for the end of a step after ours, where they get the common model."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch


class LateHooks:
    """The post hooks that a script has given to some optimizers."""

    def __init__(self) -> None:
        self._due: list[Callable[[], Any]] = []

    def postpone(self, optimizer: Any) -> None:
        """Let each such hook only queue its call from now on."""
        self._due.clear()  # a step may have raised
        hooks = vars(optimizer).get("_optimizer_step_post_hooks", {})
        for key, hook in hooks.items():
            home = getattr(getattr(hook, "func", hook), "__module__", None) or ""
            if not home.startswith("consensus_opt."):
                hooks[key] = partial(self._queue, hook)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _queue(self, hook: Callable[..., Any], *arguments: Any) -> None:
        self._due.append(partial(hook, *arguments))

    def run(self) -> None:
        while self._due:
            self._due.pop(0)()
