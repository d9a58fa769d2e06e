"""``consensus-opt run`` under DistributedDataParallel: each DDP gets ``quantized_hook``.

A reducer accepts only one communication hook, and the script may register its own after it has
constructed the DDP. So each new DDP gets a placeholder, to which later registrations are
redirected. When the first bucket arrives, the placeholder chooses the hook that runs.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from inspect import signature
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.integrations.autopatch._switch_job import Job
from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import wrap
from consensus_opt.quantized._hook import connected_state, quantized_hook

_ALL_REDUCE = default_hooks.allreduce_hook
_REPLACEABLE = (_ALL_REDUCE, default_hooks.fp16_compress_hook, default_hooks.bf16_compress_hook)
"""The hooks that only compute a mean. Their state is a process group, or None for all ranks."""


def install(job: Job) -> None:
    """Patch the construction of DDP, and torch's functions that register a hook with a reducer."""
    patches = _Patches(job)
    wrap(DDP, "__init__", patches.construct)
    wrap(DDP, "__setstate__", patches.construct)
    wrap(dist, "_register_comm_hook", patches.register)
    wrap(dist, "_register_builtin_comm_hook", patches.register)


class _CommHook(NamedTuple):
    """The arguments of ``register_comm_hook``."""

    state: Any
    function: Any


class _Placeholder:
    """Stands in for the communication hook of one DDP.

    ``have_met`` tells whether the construction of that DDP has synchronized the ranks.
    """

    def __init__(self, job: Job, ddp: DDP, have_met: bool) -> None:
        self._job = job
        self._ddp: Any = ref(ddp)
        self._have_met = have_met
        self._requested = _CommHook(None, _ALL_REDUCE)
        self._chosen: _CommHook | None = None

    def request(self, hook: _CommHook) -> None:
        """Record the hook that the script registers, and choose again at the next bucket."""
        self._requested = hook
        self._chosen = None

    def average(self, bucket: Any) -> Any:
        """Pass a bucket on to the chosen hook, and return its future."""
        if self._chosen is None:
            self._chosen = self._choose()
        return self._chosen.function(self._chosen.state, bucket)

    def _choose(self) -> _CommHook:
        """Return our hook, unless the script has its own method or a special hook; collective."""
        job = self._job
        job.is_handled = True
        state, function = self._requested
        if Connection.is_in_use or function.__module__.startswith("consensus_opt."):
            return self._requested
        if function not in _REPLACEABLE or dist.get_world_size(state) < dist.get_world_size():
            name = function.__qualname__
            job.report_unquantized(f"in a DDP with a hook of its own; do not register {name}")
            return self._requested
        replica_size = job.agree_on_replica_size(self._have_met)
        quantized = connected_state(
            self._ddp(), job.options.bits, replica_size, job.options.check_identical
        )
        return _CommHook(quantized, quantized_hook)


class _Patches:
    """The wrappers of torch's functions. Each gets the original function as its first argument."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._register_with_reducer = dist._register_comm_hook  # type: ignore[attr-defined]
        self._placeholders: WeakKeyDictionary[Any, _Placeholder] = WeakKeyDictionary()  # by reducer

    def construct(
        self, original: Callable[..., None], ddp: Any, /, *args: Any, **kwargs: Any
    ) -> None:
        """Construct or unpickle a DDP, and give it a placeholder if it spans the whole job."""
        if dist.is_initialized():
            self._job.announce_rank()
        original(ddp, *args, **kwargs)
        ranks = ddp.process_group.size()
        if ranks < dist.get_world_size():
            self._job.has_unreported_subgroup = True
        elif ranks > 1 and hasattr(ddp, "reducer") and not ddp._use_python_reducer:
            arguments = signature(original).bind(ddp, *args, **kwargs).arguments
            is_new = "module" in arguments  # __setstate__ has no such argument
            self._add_placeholder(ddp, have_met=is_new and arguments.get("init_sync", True))

    def _add_placeholder(self, ddp: Any, have_met: bool) -> None:
        """Register it with the reducer alone, so that the DDP's attributes and pickle lack it."""
        placeholder = _Placeholder(self._job, ddp, have_met)
        with suppress(RuntimeError):  # DDP's mixed_precision has registered a hook already
            self._register_with_reducer(ddp.reducer, placeholder, _Placeholder.average)
            self._placeholders[ddp.reducer] = placeholder

    def register(self, original: Callable[..., None], reducer: Any, *arguments: Any) -> None:
        """Hand the script's first hook to the placeholder. A second one gets torch's own error."""
        placeholder = self._placeholders.pop(reducer, None)
        is_builtin = len(arguments) != 2  # such a hook has no state, and is always replaced
        if placeholder is None:
            original(reducer, *arguments)
        elif not is_builtin:
            placeholder.request(_CommHook(*arguments))
