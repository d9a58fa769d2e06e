"""What ``consensus-opt run`` changes in a process that trains; ``patching.py`` has the list.

A script's own method wins, and whatever is left in full precision is said in one line.
"""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import cache, partial, wraps
from inspect import signature
from itertools import groupby
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim.optimizer import register_optimizer_step_post_hook

from consensus_opt.backends import launcher, process_groups
from consensus_opt.backends.replica_size import ReplicaSize
from consensus_opt.backends.stores import machine
from consensus_opt.errors import PeerError
from consensus_opt.integrations.autopatch import block
from consensus_opt.methods.recipes import quantized_gradients
from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import after_import, patched
from consensus_opt.quantized._hook import QuantizedState, compare_options, quantized_hook
from consensus_opt.quantized._limits import check_fixed_size
from consensus_opt.rounds.engine import Engine
from consensus_opt.transports.raise_on_all_ranks import gather_texts

_PLAIN = default_hooks.allreduce_hook
_REPLACED = _PLAIN, default_hooks.fp16_compress_hook, default_hooks.bf16_compress_hook
_LACK = (
    "did not start with consensus-opt run; write it on every node, or after mpirun and srun, and "
    "install the package at the same path on all nodes"
)
_SUBGROUP = (
    "over a sub-group of the ranks; write ddp.register_comm_hook(QuantizedState(), "
    "quantized_hook), or under Horovod use our DistributedOptimizer with quantized_gradients()"
)
_FSDP = (
    "under FSDP; with FSDP2, write optimizer = consensus_opt.integrations.fsdp.consensus(model, "
    "optimizer, quantized_gradients(), mesh)"
)
_UNKNOWN = (
    "in this job, whose gradients take no way that consensus-opt run knows; in place of an "
    "all-reduce of your own, write model = DistributedDataParallel(model), or under MPI optimizer "
    "= ConsensusOptimizer(optimizer, quantized_gradients())"
)
_SAVES_MEAN = "The workers' models differ. Trainer evaluates and exports their mean."
_SAVES_OWN = (
    "The workers' models differ, and what the application evaluates or exports on rank 0 is worker "
    "0's. DeepSpeed's checkpoints hold all workers, and consensus_opt.integrations.deepspeed."
    "mean_state_dict(folder) returns their mean."
)


@cache
def start(options: str) -> _Switch:
    """Patch the libraries, once; ``options`` are as in ``"bits=4,replica-size=auto"``."""
    return _Switch(options)


class _Switch:
    """The patches of one process."""

    def __init__(self, options: str) -> None:
        self._options = options
        bits, self._size = (each.partition("=")[2] for each in options.split(","))
        self._bits = int(bits)
        self._slots: WeakKeyDictionary[Any, _Slot] = WeakKeyDictionary()  # by DDP's reducer
        self._is_explained = self._has_subgroup = False
        self._register = dist._register_comm_hook  # type: ignore[attr-defined]
        _wrap(DDP, "__init__", self._construct)
        _wrap(DDP, "__setstate__", self._construct)
        _wrap(dist, "_register_comm_hook", self._fill_slot)
        _wrap(dist, "_register_builtin_comm_hook", self._fill_slot)
        register_optimizer_step_post_hook(self._after_step)
        after_import("horovod.torch", self._wrap_horovod)
        block.switch = self._initialize

    # ------------------------------------------------------------------ the ranks' check

    def _describe(self) -> str:
        return json.dumps([self._options, machine(), launcher.local_size() or 1])

    def _announce(self) -> Any:
        """Put this rank's options into the store: a collective call could match a wrong one."""
        with process_groups._fresh_store() as store:
            store.compare_set(f"run/{dist.get_rank()}", "", self._describe())  # set() may be late
            return store

    def _call_roll(self, have_met: bool) -> ReplicaSize:
        """Compare the ranks, which ``have_met`` if all must have announced themselves by now."""
        store, keys = self._announce(), [f"run/{rank}" for rank in range(dist.get_world_size())]
        begun, timeout = time.monotonic(), process_groups.job_timeout()
        while not store.check(keys):
            waited = math.inf if have_met else time.monotonic() - begun
            if waited > min(60, timeout / 2):
                absent = tuple(rank for rank, key in enumerate(keys) if not store.check([key]))
                names = ", ".join(map(str, absent))
                if absent and waited > timeout:
                    raise PeerError(f"rank {names} {_LACK}", absent)
                _say(f"Rank {dist.get_rank()} waits for rank {names}, which is slow or {_LACK}.")
            time.sleep(0.2)
        return self._replica_size([store.get(key) for key in keys])

    def _replica_size(self, descriptions: list[Any]) -> ReplicaSize:
        """Return a node's ranks as the launcher or else the hosts show them; 1 on a single node."""
        options, machines, local_sizes = zip(*map(json.loads, descriptions), strict=True)
        compare_options(dict(enumerate(options)))
        if self._size != "auto":
            return int(self._size)
        if 1 < min(local_sizes) == max(local_sizes) < len(machines):
            return "node"
        size = math.gcd(*(len(list(ranks)) for _, ranks in groupby(machines)))
        return size if size < len(machines) else 1

    # ------------------------------------------------------------------ DDP

    def _construct(
        self, original: Callable[..., None], ddp: Any, /, *args: Any, **kwargs: Any
    ) -> None:
        """Give a new or copied DDP a hook, of which its attributes and its pickle show nothing."""
        if dist.is_initialized():
            self._announce()
        original(ddp, *args, **kwargs)
        ranks = ddp.process_group.size()
        if ranks < dist.get_world_size():
            self._has_subgroup = True
        elif ranks > 1 and hasattr(ddp, "reducer") and not ddp._use_python_reducer:
            given = signature(original).bind(ddp, *args, **kwargs).arguments
            have_met = "module" in given and given.get("init_sync", True)
            slot = _Slot(partial(self._choose, ref(ddp), have_met))
            with suppress(RuntimeError):  # DDP's mixed_precision has registered a hook
                self._register(ddp.reducer, slot, _Slot.average)
                self._slots[ddp.reducer] = slot

    def _fill_slot(self, original: Callable[..., None], reducer: Any, *given: Any) -> None:
        """Take the script's hook, with its state; a second one gets torch's error."""
        if (slot := self._slots.pop(reducer, None)) is None:
            original(reducer, *given)
        elif len(given) == 2:  # the built-in hooks, which have no state, are replaced
            slot.given, slot.chosen = given, None

    def _choose(self, ddp: Any, have_met: bool, state: Any, hook: Any) -> tuple[Any, Any]:
        """Return the state and the hook that average a DDP's gradients; collective."""
        self._is_explained = True
        if Connection.is_in_use or hook.__module__.startswith("consensus_opt."):
            return state, hook
        if hook not in _REPLACED or dist.get_world_size(state) < dist.get_world_size():
            self._idle(f"in a DDP with a hook of its own; do not register {hook.__qualname__}")
            return state, hook
        state = QuantizedState(bits=self._bits, replica_size=self._call_roll(have_met))
        state._serve(ddp())
        return state, quantized_hook

    # ------------------------------------------------------------------ Horovod and DeepSpeed

    def _wrap_horovod(self, hvd: Any) -> None:
        if hasattr(hvd, "DistributedOptimizer"):  # unless Horovod's library is missing
            _wrap(hvd, "DistributedOptimizer", self._distribute)
            hvd.optimizer.DistributedOptimizer = hvd.DistributedOptimizer

    def _distribute(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        from consensus_opt.integrations import horovod as hvd

        bound = signature(original).bind(*args, **kwargs)
        bound.apply_defaults()
        given, method = bound.arguments, quantized_gradients(self._bits)
        self._has_subgroup |= (is_subgroup := given["process_set"].process_set_id != 0)
        if is_subgroup or hvd.size() == 1:
            return original(*args, **kwargs)
        try:
            check_fixed_size()
            hvd._refuse_gradient_options(given["compression"], given["op"], 1.0, method)
        except ValueError as error:
            self._idle(f"under Horovod: {error}")
            return original(*args, **kwargs)
        try:
            size = self._replica_size(gather_texts(hvd.HorovodTransport(), self._describe()))
        except PeerError as error:
            raise PeerError(f"the ranks that Horovod has listed as missing {_LACK}") from error
        with self._creating():
            optimizer = hvd.DistributedOptimizer(
                **given, method=method, replica_size=size, broadcast=False
            )
        optimizer.register_state_dict_post_hook(lambda *_: optimizer.inner.state_dict())
        return optimizer

    def _initialize(self, given: dict[str, Any], plain: Callable[[], Any]) -> Any:
        """Run ``deepspeed.initialize``; ``plain`` does so without the block."""
        from consensus_opt.integrations import deepspeed

        config, has_block = block.read_config(given), block.is_given(given)
        if has_block and block.is_disabled(config):
            self._idle('under DeepSpeed, because the block says "enabled": false')
        trains = given.get("optimizer") is not None or block.at(config, "optimizer.type")
        if not trains or block.is_disabled(config):
            return deepspeed.start(given) if has_block else plain()
        deepspeed._init_distributed(given)
        size = self._call_roll(have_met=False)
        if has_block:
            result = deepspeed.start(given)
            if not deepspeed.consensus_of(result[0]).method.keeps_workers_identical:
                is_trainer = "consensus_opt.integrations.huggingface" in sys.modules
                _say_on_rank_0(_SAVES_MEAN if is_trainer else _SAVES_OWN)
            return result
        if dist.get_world_size() == 1:
            return plain()
        try:
            deepspeed._check_quantized(given, config)
        except (ImportError, ValueError) as error:
            self._idle(f"under DeepSpeed: {error}")
            return plain()
        config[block.BLOCK] = {"method": quantized_gradients(self._bits), "replica_size": size}
        with self._creating(), block.only_config(given):
            return deepspeed.start(given | {"config": config})

    def _creating(self) -> AbstractContextManager[None]:
        """Return a block whose optimizer is not the script's own, so a DDP still gets the hook."""
        self._is_explained = True
        return patched(Connection, is_in_use=False)

    # ------------------------------------------------------------------ all other jobs

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        """Say why nothing is quantized; a step at a learning rate of 0 may only create state."""
        is_due = self._has_subgroup or not self._is_explained
        if not is_due or Connection.is_in_use or torch.compiler.is_compiling():
            return
        if all(group.get("lr") == 0 for group in optimizer.param_groups):
            return
        if self._has_subgroup:
            self._idle(_SUBGROUP)
        elif _place()[1] == 1:
            self._idle("in a job of one process; start several, as with torchrun")
        elif any(map(_is_sharded, Engine(optimizer).parameters())):
            self._idle(_FSDP)
        else:
            self._idle(_UNKNOWN)
        self._has_subgroup = False

    def _idle(self, reason: str) -> None:
        self._is_explained = True
        _say_on_rank_0(f"Nothing is quantized {reason}.")


class _Slot:
    """The state of the one hook that a DDP takes; its first bucket chooses the hook that runs."""

    def __init__(self, choose: Callable[..., tuple[Any, ...]]) -> None:
        self.given: tuple[Any, ...] = None, _PLAIN
        self.chosen: tuple[Any, ...] | None = None
        self._choose = choose

    def average(self, bucket: Any) -> Any:
        state, hook = self.chosen = self.chosen or self._choose(*self.given)
        return hook(state, bucket)


def _wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    original = getattr(owner, name)
    setattr(owner, name, wraps(original)(lambda *args, **kwargs: around(original, *args, **kwargs)))


def _is_sharded(parameter: Any) -> bool:
    return hasattr(parameter, "placements") or hasattr(parameter, "_fsdp_flattened")


def _place() -> tuple[int, int]:
    """Return this process's rank, and the size of its job."""
    started = launcher.place()
    alone = (started.rank, started.size) if started else (0, 1)
    return next(iter(launcher.running_backends().values()), alone)


def _say_on_rank_0(text: str) -> None:
    if _place()[0] == 0:
        _say(text)


@cache
def _say(text: str) -> None:
    """Print a line once, whatever the application has done to ``logging`` and ``warnings``."""
    print(f"consensus_opt: {text}", file=sys.stderr, flush=True)
