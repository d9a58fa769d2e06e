"""Keeps a DeepSpeed engine to the ranks of one worker: its gradients, shards and experts."""

from __future__ import annotations

import functools
import os
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist
from torch import nn

from consensus_opt.backends import process_groups
from consensus_opt.backends.torch_distributed import TorchTransport
from consensus_opt.patching import patched
from consensus_opt.transports import Transport
from consensus_opt.transports.hierarchical import HierarchicalTransport

_EXPERT_GROUPS = [
    f"_EXPERT_{kind}PARALLEL_GROUP{part}" for kind in ("", "DATA_") for part in ("", "_RANKS")
]
"""DeepSpeed's variables for the process groups of experts; each replica has its own."""


class Replica:
    """The ``mpu`` of one worker: its data-parallel group is the ranks that hold its replica.

    ZeRO shards the replica among them and never crosses it. DeepSpeed looks for the ``mpu`` in a
    variable of the process, where other engines would find it too: it is there only while calls of
    this engine run. Making one is a collective call.

    Args:
        size: Number of ranks of a replica; they follow each other.
    """

    def __init__(self, size: int) -> None:
        self._group, self._across = process_groups.of_replica(size)
        self._expert_groups: dict[str, dict[str, Any]] = {name: {} for name in _EXPERT_GROUPS}
        answers = {
            "data_parallel_group": self._group,
            "data_parallel_group_ranks": dist.get_process_group_ranks(self._group),
            "data_parallel_rank": dist.get_rank(self._group),
            "data_parallel_world_size": size,
            "model_parallel_group": self._group
            if size == 1
            else process_groups.make([dist.get_rank()])[0],
            "model_parallel_rank": 0,
            "model_parallel_world_size": 1,
            "slice_parallel_world_size": 1,  # for universal checkpoints
        }
        for group in {self._group, self._across, answers["model_parallel_group"]}:
            weakref.finalize(self, process_groups.release, group, os.getpid()).atexit = False
        for name, answer in answers.items():  # what DeepSpeed asks an mpu for
            setattr(self, f"get_{name}", functools.partial(lambda each: each, answer))

    def transports(
        self, sharded: bool, timeout: float | None
    ) -> tuple[Transport, Transport | None]:
        """Return the way to the other replicas, and to the other pieces of this one if sharded.

        A replica of which every rank holds all is a node whose ranks share the messages.
        """
        across = TorchTransport(self._across, timeout)
        if self._group.size() == 1:
            return across, None
        inside = TorchTransport(self._group, timeout)
        return (across, inside) if sharded else (HierarchicalTransport(inside, across), None)

    @contextmanager
    def in_charge(self) -> Iterator[None]:
        """Be the ``mpu`` of the process for a while."""
        from deepspeed.utils import groups

        with patched(groups, mpu=self, **self._expert_groups):
            yield

    def keep(self, engine: Any, *names: str) -> None:
        """Be in charge whenever one of these methods of the engine runs."""
        for name in names:
            setattr(engine, name, self.in_charge()(getattr(engine, name)))

    def place_experts(self, sizes: Iterable[int], data_first: bool) -> None:
        """Make the process groups of MoE layers inside each replica; a collective call.

        DeepSpeed would make them over all ranks. It keeps them inside the stages of a pipeline,
        whose ranks follow each other as those of replicas do.
        """
        from deepspeed.utils import groups

        stages = SimpleNamespace(get_pipe_parallel_world_size=self._across.size)
        with patched(groups, mpu=stages, **self._expert_groups):
            for size in sizes:
                groups._create_expert_and_data_parallel(
                    size, use_data_before_expert_parallel_=data_first
                )

    def reshard(self, model: nn.Module, config: dict[str, Any]) -> None:
        """Shard over this replica what ``zero.Init()`` sharded over all ranks; a collective call.

        Only one parameter is whole at a time.
        """
        from deepspeed import zero

        sharded: list[Any] = [each for each in model.parameters() if hasattr(each, "ds_id")]
        if not sharded:
            return
        sharder = zero.Init(data_parallel_group=self._group, config_dict_or_path=config, mpu=self)
        for parameter in sharded:
            parameter.all_gather()
            sharder._zero_init_param(parameter)
