"""The one communication hook that the package gives to a DistributedDataParallel.

A reducer accepts a single hook, and never gives it up. So ours passes each bucket on to a function
that can be replaced. It is registered with the reducer alone, so a pickled DDP does not name it.
"""

import os
from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import GradBucket
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.advice import advice
from consensus_opt.backends import process_groups
from consensus_opt.backends.claims import Claims
from consensus_opt.backends.gradients.autograd import is_in_backward

type Average = Callable[[GradBucket], Future[Tensor]]
"""Starts to average a bucket, and returns its future."""

HOOKS: WeakKeyDictionary[Any, DDPHook] = WeakKeyDictionary()
"""The hook of each reducer that has ours."""
JOIN_ADVICE = (
    "in join() of DistributedDataParallel a rank without data takes part in no round, and at the "
    "end one rank's model replaces those of all workers; write 'with optimizer.join():' in its "
    "place, and give the ranks of one worker equally many batches"
)


def find_hook(ddp: object) -> DDPHook | None:
    """Return our hook of a DDP, if it has one."""
    return HOOKS.get(getattr(ddp, "reducer", ddp))


def has_scripts_hook(ddp: Any) -> bool:
    """Tell whether the script, or DDP's ``mixed_precision``, has registered a hook."""
    return bool(ddp._get_ddp_logging_data().get("comm_hook"))


def hook_of(ddp: DDP) -> DDPHook:
    """Return our hook of a DDP that has none of the script's; the first call registers it."""
    return find_hook(ddp) or DDPHook(ddp)


class DDPHook:
    """The communication hook of one DDP, which has three settings.

    At first it averages over all ranks of the DDP, as torch does. :meth:`within_worker` limits that
    to the ranks of one worker, for local steps. :meth:`across_workers` hands the buckets to another
    function, which compresses them.

    Attributes:
        ddp: A weak reference to the DDP.
        worker_ranks: The ranks of the worker that ``within_worker`` has set, or None.
        scripts_settings: The original values of the DDP's attributes that the present setting has
            changed.
        spare_steps: Inside DDP's ``join()``, how many steps the other ranks can still take before
            their next round, in which they would wait for this rank.
    """

    def __init__(self, ddp: DDP) -> None:
        dist._register_comm_hook(ddp.reducer, self, run)  # type: ignore[attr-defined]
        HOOKS[ddp.reducer] = self
        self.ddp: Any = ref(ddp)
        self.worker_ranks: list[int] | None = None
        self.scripts_settings: dict[str, object] = {}
        self.spare_steps = 0
        self._has_run = False  # whether a bucket has arrived since the last setting
        self._claims = Claims[tuple[Average, int]]()
        self._across: tuple[Average, int] | None = None  # with the number of its ranks
        self._worker_group: dist.ProcessGroup | None = None
        self._own_group: dist.ProcessGroup | None = None  # of this rank alone
        self._reducers_group = ddp.process_group
        self._owner: Any = lambda: None  # the module for which replicate() has made the DDP

    # ------------------------------------------------------------------ the settings

    def across_ranks(self) -> None:
        """Undo :meth:`within_worker`."""
        self.worker_ranks = None
        self._apply()

    def within_worker(
        self, group: dist.ProcessGroup | None, owner: nn.Module | None = None
    ) -> None:
        """Average only over this worker's ``group``, which is None for a single rank."""
        self._worker_group = group
        self.worker_ranks = ranks_of_worker(group)
        if owner is not None:
            self._owner = ref(owner)
        self._apply()

    def across_workers(self, parameters: Iterable[int], average: Average, ranks: int) -> None:
        """Hand all buckets to ``average``, which averages over ``ranks`` ranks.

        This overrides the other two settings, until :meth:`release` is called for these
        ``parameters``, which are given by their ``id``.
        """
        self._across = self._claims.update(parameters, (average, ranks))
        self._apply()

    def connect_worker(self) -> None:
        """Let NCCL connect the worker's ranks now, and not at a step's peak of memory; collective.

        NCCL allocates its buffers in its first call, and cannot use the memory that torch caches.
        """
        if not self.is_routed or self._worker_group is None:
            return
        device = self.ddp()._module_parameters[0].device
        if device.type == "cuda":
            torch.cuda.empty_cache()
            dist.all_reduce(torch.zeros(1, device=device), group=self._worker_group)

    def end_first_step(self) -> bool:
        """End the step after ``across_workers``; tell whether its buckets have arrived here."""
        if not self._has_run:  # the end of a no_sync() block may have undone the setting
            self.ddp().require_backward_grad_sync = True
        return self._has_run

    def release(self, parameters: Iterable[int]) -> None:
        """Undo :meth:`across_workers`, unless another optimizer's parameters still need it."""
        if self._across is not None:
            self._across = self._claims.update(parameters, None)
            self._apply()

    @property
    def is_routed(self) -> bool:
        """Whether gradients stay inside a worker."""
        return self.worker_ranks is not None and self._across is None

    @property
    def has_other_workers(self) -> bool:
        """Whether gradients stay among fewer ranks than the job has."""
        return self.is_routed and len(self.worker_ranks or ()) < dist.get_world_size()

    @property
    def is_in_join(self) -> bool:
        """Whether the script has entered DDP's ``join()``."""
        ddp = self.ddp()
        return ddp is not None and bool(ddp._join_config.enable)

    def _apply(self) -> None:
        """Apply the present setting, so that all messages of the DDP go where its gradients go."""
        ddp = self.ddp()
        self._restore(ddp)
        self._has_run = False
        group = ddp.process_group
        if self.is_routed:
            group = self._route_within(ddp)
        elif self._across is not None and group.size() < self._across[1]:
            self.scripts_settings = {"process_group": group}  # a framework's DDP spans one worker
            group = dist.group.WORLD
            ddp.process_group = group
        if group is not self._reducers_group:
            # Over this group the reducer asks which parameters were used, and agrees on buckets.
            ddp.reducer._update_process_group(group)
            self._reducers_group = group
        if self._own_group is not None and self._own_group is not group:
            process_groups.release(self._own_group, os.getpid())
            self._own_group = None

    def _restore(self, ddp: DDP) -> None:
        for name, value in self.scripts_settings.items():
            setattr(ddp, name, value)
        if "require_backward_grad_sync" in self.scripts_settings and self._owner() is not None:
            self._owner().set_requires_gradient_sync(True)
        self.scripts_settings = {}

    def _route_within(self, ddp: DDP) -> dist.ProcessGroup:
        """Turn off what would cross to other workers, and return the group for the reducer.

        ``ddp.process_group`` stays: a DDP with another one than the default cannot be copied.
        """
        self.scripts_settings = {"broadcast_buffers": ddp.broadcast_buffers}
        ddp.broadcast_buffers = False
        if self._worker_group is not None:
            return self._worker_group
        # A reducer that tracks the used parameters has to finish each pass. Otherwise it would take
        # them for used in the next one that it finishes, although their gradients are gone by then.
        # Any other reducer need not even copy the gradients to its buckets.
        tracks_use = ddp.find_unused_parameters or ddp.static_graph
        self.scripts_settings["require_backward_grad_sync"] = True
        ddp.require_backward_grad_sync = tracks_use
        if self._owner() is not None:
            self._owner().set_requires_gradient_sync(tracks_use)
        if not tracks_use:
            return ddp.process_group
        if self._own_group is None:
            self._own_group, _ = process_groups.make([dist.get_rank()])
        return self._own_group

    # ------------------------------------------------------------------ a bucket

    def average(self, bucket: GradBucket) -> Future[Tensor]:
        self._has_run = True
        if self._across is not None:
            return self._across[0](bucket)
        if self.worker_ranks is not None:
            return self._average_in_worker(bucket)
        return self.all_reduce(bucket)

    def all_reduce(self, bucket: GradBucket) -> Future[Tensor]:
        """Start to average a bucket over all ranks of the DDP."""
        return allreduce_hook(self._reducers_group, bucket)

    def _average_in_worker(self, bucket: GradBucket) -> Future[Tensor]:
        is_out_of_data = self.is_in_join and not is_in_backward()
        if is_out_of_data and self.has_other_workers and bucket.index() == 0:
            self.spare_steps -= 1
            if self.spare_steps < 0:  # the others would wait for this rank in their round
                without_join = "local steps need equally many batches; leave --method out"
                how = advice(JOIN_ADVICE, without_join)
                raise RuntimeError(f"rank {dist.get_rank()} has run out of data; {how}")
        if self._worker_group is None:
            return noop_hook(None, bucket)
        return allreduce_hook(self._worker_group, bucket)


def run(hook: DDPHook, bucket: GradBucket) -> Future[Tensor]:
    """Pass a bucket on to the hook; this is the function that the reducer calls."""
    return hook.average(bucket)


def ranks_of_worker(group: dist.ProcessGroup | None) -> list[int]:
    """Return the ranks of a worker's group; None stands for this rank alone."""
    return [dist.get_rank()] if group is None else dist.get_process_group_ranks(group)
