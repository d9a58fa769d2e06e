"""Confines a DeepSpeed engine to the ranks of one worker: its gradients, shards and experts."""

import functools
import os
import weakref
from collections.abc import Iterable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
from torch import nn
lazy from deepspeed import zero
lazy from deepspeed.utils import groups

from consensus_opt.backends import process_groups
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.patching import patched, require
from consensus_opt.transports import Transport
from consensus_opt.transports.hierarchical import HierarchicalTransport

_EXPERT_GROUPS = [
    f"_EXPERT_{kind}PARALLEL_GROUP{part}" for kind in ("", "DATA_") for part in ("", "_RANKS")
]
"""DeepSpeed's variables for the process groups of experts; each replica has its own."""


class Replica:
    """The ``mpu`` of one worker: its data-parallel group is the ranks that hold its replica.

    An ``mpu`` is the object through which DeepSpeed asks for its process groups. ZeRO shards the
    replica among those ranks. DeepSpeed keeps the ``mpu`` in a global variable, which other engines
    read too, so it is set only while methods of this engine run. Constructing a ``Replica`` is a
    collective call.

    Args:
        size: Number of consecutive ranks in a replica.
        on_host: Whether the master weights are in CPU memory. Rounds then use gloo, and so run in a
            background thread; with NCCL they would count on a CUDA stream.
    """

    def __init__(self, size: int, on_host: bool = False) -> None:
        self._group, across = process_groups.of_replica(size)
        peers = dist.get_process_group_ranks(across)
        self._across = process_groups.make(peers, backend="gloo")[0] if on_host else across
        self._expert_groups: dict[str, dict[str, Any]] = {name: {} for name in _EXPERT_GROUPS}
        alone = self._group if size == 1 else process_groups.make([dist.get_rank()])[0]
        answers = {
            "data_parallel_group": self._group,
            "data_parallel_group_ranks": dist.get_process_group_ranks(self._group),
            "data_parallel_rank": dist.get_rank(self._group),
            "data_parallel_world_size": size,
            "model_parallel_group": alone,
            "model_parallel_rank": 0,
            "model_parallel_world_size": 1,
            "slice_parallel_world_size": 1,  # for universal checkpoints
        }
        for group in {self._group, across, self._across, alone}:
            weakref.finalize(self, process_groups.release, group, os.getpid()).atexit = False
        for name, answer in answers.items():  # the methods that DeepSpeed calls on an mpu
            setattr(self, f"get_{name}", functools.partial(lambda value: value, answer))

    def transports(
        self, sharded: bool, timeout: float | None
    ) -> tuple[Transport, Transport | None]:
        """Return the transport to the other workers, and the one between this worker's shards.

        The second is None unless the model is ``sharded`` over several ranks. If the ranks of a
        worker each hold the whole model, each of them sends a part of it.
        """
        across = TorchTransport(self._across, timeout)
        if self._group.size() == 1:
            return across, None
        inside = TorchTransport(self._group, timeout)
        return (across, inside) if sharded else (HierarchicalTransport(inside, across), None)

    def activated(self) -> Any:
        """Return a context or decorator in which this is DeepSpeed's global ``mpu``."""
        return patched(groups, mpu=self, **self._expert_groups)

    def place_experts(self, sizes: Iterable[int], data_first: bool) -> None:
        """Create the process groups of MoE layers inside each replica; a collective call.

        DeepSpeed would create them over all ranks, with torch's default timeout. It keeps them
        inside the stages of a pipeline, so each replica is presented as one stage.
        """
        require("deepspeed", groups, "mpu")
        stages = SimpleNamespace(get_pipe_parallel_world_size=self._across.size)
        with patched(groups, mpu=stages, **self._expert_groups):
            for size in sizes:
                require("deepspeed", groups, " ".join(_EXPERT_GROUPS))
                require("deepspeed", groups, "_create_expert_and_data_parallel")
                groups._create_expert_and_data_parallel(
                    size, use_data_before_expert_parallel_=data_first
                )
        timeout = timedelta(seconds=process_groups.job_timeout())
        for kind in ("_EXPERT_PARALLEL_GROUP", "_EXPERT_DATA_PARALLEL_GROUP"):
            for group in self._expert_groups[kind].values():
                dist.set_timeout(timeout, group)

    def reshard(self, model: nn.Module, config: dict[str, Any]) -> None:
        """Shard over this replica what ``zero.Init()`` sharded over all ranks; a collective call.

        Only one parameter is gathered at a time.
        """
        sharded: list[Any] = [p for p in model.parameters() if hasattr(p, "ds_id")]
        if not sharded:
            return
        require("deepspeed", zero.Init, "_zero_init_param")
        sharder = zero.Init(data_parallel_group=self._group, config_dict_or_path=config, mpu=self)
        for parameter in sharded:
            parameter.all_gather()
            sharder._zero_init_param(parameter)
