"""The gradient route under torch.distributed: it sets the hook of each DistributedDataParallel.

A job with local steps needs no DDP. If it changes to ``quantized_gradients()`` and has none, hooks
on the parameters average the gradients, as under Horovod.
"""

import zlib
from collections.abc import Callable, Iterable
from typing import Any
from warnings import warn
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

from consensus_opt.backends import ddp
from consensus_opt.backends.ddp_hook import (
    JOIN_ADVICE,
    DDPHook,
    find_hook,
    has_scripts_hook,
    hook_of,
)
from consensus_opt.backends.ddp_watch import DDPWatch, trained_ids
from consensus_opt.backends.route import Route
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.gradient_sync.ddp import BucketHook
from consensus_opt.gradient_sync.exchange import Exchange
from consensus_opt.gradient_sync.routes.hooks import HookRoute
from consensus_opt.patching import WeakHook
from consensus_opt.transports.transport import Transport

_BUCKETS = "the order of DDP's buckets, which find_unused_parameters=True would keep fixed"
_WRAPPED: WeakKeyDictionary[DDP, set[int]] = WeakKeyDictionary()
"""For each DDP, the ``id`` of the parameters that wrapped optimizers or their models hold."""


class DDPRoute(Route):
    """Sets the hook of each DDP around an optimizer's parameters, whenever that DDP is made.

    With a ``transport=`` of the script's own, local steps leave DDP as the script has set it up.
    """

    def __init__(self, optimizer: Any, transport: Transport, is_default: bool) -> None:
        super().__init__(transport)
        self._inventory = optimizer.workers.context.inventory
        self._finder = DDPWatch(self._inventory.engine.parameters, self._inventory.models)
        self._without_ddp = HookRoute(optimizer, transport)
        has_peers = is_default and isinstance(transport, TorchTransport) and transport.size > 1
        self._sets_up_ddp = has_peers or isinstance(transport, ddp.WorkersOfDDP)
        self._exchange: Exchange | None = None
        self._claimed: set[int] = set()
        self._began_across: bool | None = None  # None before the first setting
        self._is_changed = False  # whether the running job has changed the setting
        self._is_new = False  # whether no step has come since the last setting
        self._is_in_join = False

    @property
    def _group(self) -> dist.ProcessGroup | None:
        """The ranks of this worker; None if it is one rank."""
        *inside, _ = self.transport.levels()
        return getattr(inside[0], "group", None) if inside else None

    @property
    def _may_lack_ddp(self) -> bool:
        """Whether the job has begun with a setting that needs no DDP."""
        return not self._began_across and self._group is None

    @property
    def _ranks(self) -> int:
        return self.transport.size * (1 if self._group is None else self._group.size())

    # ------------------------------------------------------------------ inside a worker

    def within_worker(self) -> None:
        if self._began_across is not None and self._exchange is None:
            return
        self._begin_setting(None)
        self._without_ddp.within_worker()
        if self._sets_up_ddp or self._is_changed:
            self._search(self._route_within)
            return
        for model in self._inventory.models[:1]:
            for module in model.modules():
                self._release(module)

    def _route_within(self, found: DDP, owner: nn.Module | None) -> None:
        """Route a DDP within this worker, unless a plain optimizer may rely on its averaging."""
        self._refuse_subgroup(found)
        self._release(found)
        wrapped = _WRAPPED.setdefault(found, set())
        wrapped |= trained_ids(self._finder.held())
        if not (trained_ids(found.parameters()) <= wrapped or found in self._finder.given()):
            return
        if self._sets_up_ddp:
            ddp.route_to_worker(found, owner, self._group)
        elif found.process_group.size() == self._ranks and not ddp.is_routed(found):
            ddp.route_within(found, owner, self._group)

    def _refuse_subgroup(self, found: DDP) -> None:
        """Raise if a DDP shows that some of these workers hold other parameters than this one."""
        if self._sets_up_ddp and self._inventory.named(found.parameters()):
            ddp.refuse_subgroup(found, self._group)

    def _release(self, found: nn.Module) -> None:
        if (hook := find_hook(found)) is not None:
            hook.release(self._claimed)

    # ------------------------------------------------------------------ across workers

    def across_workers(self, exchange: Exchange) -> None:
        if exchange is self._exchange:
            return
        self._begin_setting(exchange)
        self._search(self._connect)
        if self._may_lack_ddp and not self._finder.has_any:
            self._without_ddp.transport = self.transport
            self._without_ddp.across_workers(exchange)

    def _connect(self, found: DDP, owner: nn.Module | None) -> None:
        """Give all buckets of a DDP to the exchange, also those of plain optimizers."""
        assert self._exchange is not None
        self._check(found, may_widen=self._is_changed)
        self._without_ddp.within_worker()  # a resumed script has made its DDP after the load
        buckets = BucketHook(found, self._exchange, self._finder.number(found))
        hook_of(found).across_workers(self._claimed, buckets.average, self._exchange.ranks)

    def check_across_workers(self) -> None:
        existing = self._finder.existing()
        for each in existing:
            self._check(each, may_widen=True)
        if self._began_across:
            return
        if not existing:  # if it needs one, the first step says so
            if self._may_lack_ddp:
                self._without_ddp.check_across_workers()
            return
        inside = {id(p) for each in existing for p in each.parameters()}
        shared = self._inventory.shared().items()
        if outside := [name for name, p in shared if p.requires_grad and id(p) not in inside]:
            raise ValueError(
                f"{len(outside)} parameters, such as {outside[0]!r}, train outside of "
                "DistributedDataParallel, where the method would not average them; at "
                "the start, put DDP around all parameters of the optimizer"
            )

    def layout(self) -> dict[str, object]:
        """Return a checksum of the order of DDP's buckets, for the workers to compare.

        Under local steps, each worker of several ranks has rebuilt its buckets by itself.
        """
        if self._group is None or self._exchange is not None:
            return {}
        rebuilt = [each for each in self._finder.existing() if each._has_rebuilt_buckets]
        orders = sorted(map(_order_of_buckets, rebuilt))
        return {_BUCKETS: zlib.crc32(str(orders).encode())}

    def _check(self, found: DDP, may_widen: bool) -> None:
        """Raise if a DDP cannot hand its buckets to an exchange."""
        ranks = found.process_group.size()
        spans_worker = self._group is not None and ranks == self._group.size()
        can_widen = may_widen and spans_worker and self._ranks == dist.get_world_size()
        if ranks != self._ranks and not can_widen:
            raise ValueError(
                f"DistributedDataParallel spans {ranks} ranks, and the method averages "
                f"over {self._ranks}; give DDP and the optimizer the same ranks, as by leaving out "
                "process_group= and transport="
            )
        if getattr(found, "_use_python_reducer", False):
            raise ValueError(
                'torch._dynamo.config.optimize_ddp is "python_reducer", and the method '
                "needs the buckets of DDP's own reducer; leave that setting at its default, True"
            )
        if has_scripts_hook(found):
            raise RuntimeError(
                "DistributedDataParallel has a communication hook already, and takes only one; "
                "leave register_comm_hook() out, because the method compresses the "
                "gradients"
            )

    # ------------------------------------------------------------------ both settings

    def _begin_setting(self, exchange: Exchange | None) -> None:
        self._is_changed = self._began_across is not None
        if self._began_across is None:
            self._began_across = exchange is not None
        self._exchange = exchange
        self._claimed |= set(map(id, self._inventory.engine.parameters()))
        self._is_new = True

    def _search(self, on_found: Callable[[DDP, nn.Module | None], None]) -> None:
        """Call back for each DDP. Identical workers also route those that are made in training."""
        self.watch = self._finder
        self._finder.search(WeakHook(on_found), never_ends=self._exchange is not None)
        for each in self._finder.constructed():  # before the optimizer broadcasts their weights
            self._refuse_subgroup(each)
        self._warn_of_parameters_outside()
        if self._is_changed:
            self.mark_rank_local()

    def settle(self) -> None:
        self._without_ddp.settle()
        if self._is_changed:
            for hook in self._hooks():
                hook.connect_worker()

    def mark_rank_local(self) -> None:
        """Let each rank keep the parameters outside of DDP, such as its shard of a classifier.

        A job that began with local steps has none, because its rounds averaged all parameters.
        """
        if not self._began_across:
            return
        waits_for_ddp = self._is_changed and not self._finder.has_any
        self._inventory.keep_local([] if waits_for_ddp else self._finder.parameters_outside())

    # ------------------------------------------------------------------ around a step

    def before_step(self) -> None:
        if self.watch is None:
            return
        self.watch.before_step()
        if self._is_new:
            self._first_step()
        for hook in self._hooks():
            if hook.is_in_join and not self._is_in_join and hook.has_other_workers:
                self._is_in_join = True
                hook.ddp().require_backward_grad_sync = True  # so that a rank without data raises
                warn(JOIN_ADVICE, stacklevel=4)

    def _first_step(self) -> None:
        if not self._finder.found:
            self._check_without_ddp()
        self._is_new = False
        if not self._finder.given():
            self._warn_of_parameters_outside()
        if self._is_changed:
            self.mark_rank_local()

    def _check_without_ddp(self) -> None:
        if self._exchange is not None and self._began_across:
            raise ValueError(
                "no DistributedDataParallel holds the optimizer's parameters in its first step; "
                "under torch.distributed, the method sends the gradients from DDP's "
                "communication hook; write model=DDP(model)"
            )
        if self._group is not None:
            raise ValueError(
                f"replica_size is {self._group.size()}, and no DistributedDataParallel holds the "
                "optimizer's parameters in its first step; under torch.distributed DDP averages "
                "the gradients of a worker; write model=DDP(model)"
            )

    def _warn_of_parameters_outside(self) -> None:
        relies_on_ddp = self._group is not None or self._exchange is not None
        models = self._inventory.models
        if relies_on_ddp and models and self._finder.found and not self._is_changed:
            ddp.warn_of_parameters_outside(models[0], list(self._finder.found))

    def after_step(self, spare_steps: Callable[[], int]) -> None:
        if self._is_in_join:
            for hook in self._hooks():
                hook.spare_steps = spare_steps()

    def end_first_step(self) -> bool:
        have_run = [hook.end_first_step() for hook in self._hooks()]
        return not have_run or any(have_run)

    def _hooks(self) -> Iterable[DDPHook]:
        return filter(None, map(find_hook, self._finder.found))


def _order_of_buckets(found: DDP) -> list[int]:
    position = {id(p): number for number, p in enumerate(found._module_parameters)}
    buckets = found.reducer._get_zeros_like_grad_buckets()
    return [position[id(p)] for bucket in buckets for p in bucket.parameters()]
