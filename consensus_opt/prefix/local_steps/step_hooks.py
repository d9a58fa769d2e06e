"""Postpones a script's step post hooks until our step has ended, so they see the common model."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

if TYPE_CHECKING:
    from torch.optim import Optimizer

type Calls = list[Callable[[], Any]]


@contextmanager
def postponed_hooks(optimizer: Optimizer, due: Calls) -> Iterator[None]:
    """Return a block in which the script's post hooks only add their calls to ``due``."""
    hooks = vars(optimizer).get("_optimizer_step_post_hooks", {})
    of_script = {key: hook for key, hook in hooks.items() if not _is_ours(hook)}
    hooks.update({key: partial(_queue, due, hook) for key, hook in of_script.items()})
    try:
        yield
    finally:
        hooks.update({key: hook for key, hook in of_script.items() if key in hooks})


def _is_ours(hook: Callable[..., Any]) -> bool:
    home = getattr(getattr(hook, "func", hook), "__module__", None) or ""
    return home.startswith("consensus_opt.")


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _queue(due: Calls, hook: Callable[..., Any], *arguments: Any) -> None:
    due.append(partial(hook, *arguments))
