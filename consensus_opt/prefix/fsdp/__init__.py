"""``consensus-opt run`` under FSDP2: finds the sharded models, and gives them replicas if asked.

The patches are on the classes behind ``fully_shard``, because a script has usually imported that
function before they are installed. A model with replicas stays plain HSDP (hybrid sharding, with an
all-reduce between the replicas) until a hidden optimizer steps its parameters; see
``optimizer.py``. So a script that we cannot take over never trains without averaging.
"""

import sys
from datetime import timedelta
from functools import partial
from inspect import Signature, signature
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.weak import WeakIdKeyDictionary
lazy from torch.distributed.fsdp._fully_shard._fsdp_common import HSDPMeshInfo

from consensus_opt.backends import process_groups
from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import wrap, wrap_after_import
from consensus_opt.prefix.fsdp.frozen import FrozenGroups
from consensus_opt.prefix.hidden_optimizer import STEPS, HiddenOptimizer, patch_for_local_steps
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.notices import say_on_rank_0
from consensus_opt.worker.engine import Engine
lazy from consensus_opt.prefix.fsdp.optimizer import adopt, allows, copy_first_replica

if TYPE_CHECKING:
    from collections.abc import Callable

_PACKAGE = "torch.distributed.fsdp._fully_shard"


def install(job: PrefixedJob) -> ShardedModels:
    """Wait for the first ``fully_shard``, which installs the other patches of FSDP2."""
    models = ShardedModels(job)
    wrap_after_import(f"{_PACKAGE}._fsdp_state", "FSDPState.init", models.add)
    return models


class ShardedModels:
    """The modules that FSDP2 has sharded, and the wrappers by which we follow them."""

    def __init__(self, job: PrefixedJob) -> None:
        self.job = job
        self._obstacles: Any = WeakIdKeyDictionary()  # why a model or optimizer stays with FSDP
        self._is_patched = False
        self._modules: Any = WeakIdKeyDictionary()  # its keys have the same order on all ranks
        self._decided: Any = WeakIdKeyDictionary()  # its keys are optimizers
        self._meshes: dict[tuple[Any, ...], DeviceMesh] = {}
        self._frozen = FrozenGroups()
        self._may_differ: WeakSet[Any] = WeakSet()

    def add(
        self, original: Callable[..., Any], state: Any, modules: Any, *args: Any, **kwargs: Any
    ) -> None:
        """Remember the modules of one call of ``fully_shard``."""
        original(state, modules, *args, **kwargs)
        if dist.get_world_size() == 1:
            return
        self._modules.update(dict.fromkeys(modules))
        if self.job.options.replica_size is not None:
            self._frozen.watch(modules)
        if not self._is_patched:
            self._is_patched = True
            self.job.announce_rank()
            groups = sys.modules[f"{_PACKAGE}._fsdp_param_group"]
            wrap(groups.FSDPParamGroup, "__init__", self._construct_group)
            wrap(groups.FSDPParamGroup, "lazy_init", self._start_group)
            wrap(groups, "foreach_reduce", partial(self._reduce, signature(groups.foreach_reduce)))
            register_optimizer_step_pre_hook(self._before_step)

    def _roots(self) -> list[nn.Module]:
        """Return the sharded modules that are not inside another one."""
        modules = list(self._modules)
        inner = {
            id(module) for outer in modules for module in outer.modules() if module is not outer
        }
        return [module for module in modules if id(module) not in inner]

    def _construct_group(
        self, original: Callable[..., Any], group: Any, /, *args: Any, **kwargs: Any
    ) -> None:
        """Construct a group of parameters, on a hybrid mesh in place of one over all ranks."""
        given = signature(original).bind(group, *args, **kwargs).arguments
        if self.job.options.streaming is not None and not allows(self.job, given["offload_policy"]):
            self.job.keep_streaming("FSDP's offloading to the CPU")
            patch_for_local_steps(self.job)
            STEPS.adopters = [*STEPS.adopters, self.adopt_local]
        size = self.job.options.replica_size
        if size is None or not self._can_divide(given, size):
            original(**given)
            return
        with_replicas = partial(self._construct_replicas, original, size)
        if self._meshes or any(p.requires_grad for p in given["params"]):
            with_replicas(group, given)
            self._frozen.replicate()
        else:
            original(**given)
            self._frozen.add(group, with_replicas)

    def _construct_replicas(
        self, construct: Callable[..., None], size: int, group: Any, given: dict[str, Any]
    ) -> None:
        mesh = self._hybrid_mesh(given["mesh_info"].mesh, size)
        hybrid = HSDPMeshInfo(mesh, shard_mesh_dim=1, replicate_mesh_dim=0)
        given["mesh_info"] = hybrid
        after_forward = given["post_forward_mesh_info"]
        if after_forward and not _is_proper_divisor(after_forward.shard_mesh_size, size):
            given["post_forward_mesh_info"] = hybrid
        self._may_differ.add(group)
        construct(**given)

    def _can_divide(self, given: dict[str, Any], size: int) -> bool:
        """Tell whether a group with these arguments can have replicas of ``size`` ranks."""
        ranks = dist.get_world_size()
        spans_job = getattr(given["mesh_info"], "shard_mesh_size", 1) == ranks
        if Connection.is_in_use or not (spans_job and _is_proper_divisor(size, ranks)):
            return False
        place = given["shard_placement_fn"] or (lambda _: None)
        has_other_mesh = any(
            hasattr(p, "placements") or hasattr(place(p), "mesh_info") for p in given["params"]
        )
        return not has_other_mesh and allows(self.job, given["offload_policy"])

    def _hybrid_mesh(self, whole: DeviceMesh, size: int) -> DeviceMesh:
        """Return a mesh of the same ranks with replicas of this size; collective the first time."""
        rows = whole.mesh.reshape(-1, size)
        key = (dist.group.WORLD, whole.device_type, *rows.flatten().tolist())
        if key not in self._meshes:
            self.job.agree_on_replica_size(have_met=False)
            with torch.device("cpu"):  # the script may be building its model on the meta device
                mesh = DeviceMesh(whole.device_type, rows, mesh_dim_names=("replica", "shard"))
            timeout = timedelta(seconds=process_groups.job_timeout(*whole.get_all_groups()))
            for group in mesh.get_all_groups():
                dist.set_timeout(timeout, group)
            self._meshes[key] = mesh
            say_on_rank_0(
                f"With --replica-size {size}, FSDP keeps {len(rows)} replicas of the model, so a "
                f"rank holds {len(rows)} times as much of the weights, gradients and optimizer "
                "state."
            )
        return self._meshes[key]

    def _start_group(self, original: Callable[..., Any], group: Any) -> None:
        """Initialize a group before its first forward pass, and make its new replicas equal.

        They may differ, because a script that was written without replicas need not seed its ranks
        alike.
        """
        original(group)
        if group in self._may_differ:
            self._may_differ.remove(group)
            copy_first_replica(group)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        """Adopt an optimizer for quantized gradients, or say why it stays with plain FSDP."""
        if Connection.is_in_use or isinstance(optimizer, HiddenOptimizer):
            return
        if not self.job.options.has_local_steps and Engine(optimizer).begin_step():
            self.adopt(optimizer)
        if optimizer in self._obstacles and any(g.get("lr") != 0 for g in optimizer.param_groups):
            self.job.step_aside(self._obstacles.pop(optimizer))

    def adopt_local(self, optimizer: Optimizer) -> HiddenOptimizer | None:
        """Adopt an optimizer for local steps, unless the job has fallen back."""
        return self.adopt(optimizer) if self.job.options.has_local_steps else None

    def adopt(self, optimizer: Optimizer) -> HiddenOptimizer | None:
        """Return a hidden optimizer if these parameters have replicas; then it is collective."""
        if not self._modules or optimizer in self._decided:
            return None
        self._decided[optimizer] = None
        self._frozen.prepare_step(optimizer)
        return adopt(self.job, optimizer, self._roots(), self._obstacles)

    def _reduce(
        self, names: Signature, original: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Call FSDP's reduction of a group's gradients, corrected for replicas of one rank."""
        given = names.bind(*args, **kwargs).arguments
        if self._meshes and self.job.options.replica_size == 1:
            _divide_once(given)
        return original(**given)


def _divide_once(given: dict[str, Any]) -> None:
    """Apply a reduction's divide factor here: on a replica of one rank, torch may do it twice."""
    factor = given.get("gradient_divide_factor")
    shards = given["reduce_scatter_group"]
    if factor is not None and shards is not None and shards.size() == 1:
        torch._foreach_div_(given["unsharded_grads"], factor)
        given["gradient_divide_factor"] = 1.0


def _is_proper_divisor(part: int, whole: int) -> bool:
    return part < whole and whole % part == 0
