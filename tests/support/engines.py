"""Frees engines and process groups in long jobs, because each group has a thread that polls."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterable, Iterator
from typing import TypeVar

import torch.distributed as dist

from consensus_opt.backends import process_groups

Case = TypeVar("Case")


def forget_modules(coordinator: type) -> None:
    """Clear the ``lru_cache`` that stage 3 has behind a decorator: its keys keep engines alive."""
    for method in vars(coordinator).values():
        for cell in getattr(method, "__closure__", None) or ():
            if hasattr(cell.cell_contents, "cache_clear"):
                cell.cell_contents.cache_clear()


def freeing(cases: Iterable[Case]) -> Iterator[Case]:
    """Yield each case after destroying all engines, which ZeRO's hooks would keep alive."""
    for case in cases:
        kind = getattr(sys.modules.get("deepspeed"), "DeepSpeedEngine", None)
        for engine in [each for each in gc.get_objects() if type(each) is kind]:
            engine.destroy()
        engine = None
        if stage_3 := sys.modules.get("deepspeed.runtime.zero.parameter_offload"):
            stage_3.FWD_MODULE_STACK.clear()  # it keeps each model for ever
            forget_modules(stage_3.PartitionedParameterCoordinator)
        gc.collect()
        yield case


def closing_groups(cases: Iterable[Case]) -> Iterator[Case]:
    """Like ``freeing``, and close the groups that the package has made in a case; collective."""
    names = dist.distributed_c10d._world.pg_names
    for case in freeing(cases):
        before = set(names)
        yield case
        if dist.is_initialized():
            dist.barrier()
            gc.collect()
        for group in set(names) - before:
            if "/" in names.get(group, ""):  # DeepSpeed keeps using the groups that it has made
                process_groups.release(group, os.getpid())
