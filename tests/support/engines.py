"""Frees engines and process groups in long jobs, because each group has a thread that polls."""

import gc
import os
import sys
from collections.abc import Iterable, Iterator
from importlib.metadata import version
from typing import Any

import torch.distributed as dist

from consensus_opt.backends import ddp_buffers, process_groups
from consensus_opt.patching import wrap


def forget_modules(coordinator: type) -> None:
    """Clear the ``lru_cache`` that stage 3 has behind a decorator: its keys keep engines alive."""
    for method in vars(coordinator).values():
        for cell in getattr(method, "__closure__", None) or ():
            if hasattr(cell.cell_contents, "cache_clear"):
                cell.cell_contents.cache_clear()


def is_lowest_deepspeed() -> bool:
    """Tell whether DeepSpeed is the release of ``make oldest``, which lacks some later settings."""
    return version("deepspeed") == "0.19.0"


def wait_for_each_gather() -> None:
    """Work around DeepSpeed 0.19.0, which waits only for the last of stage 3's all-gathers.

    That is right under NCCL, but gloo completes them in any order, also without this package.
    """

    def gather(original: Any, *args: Any, **kwargs: Any) -> Any:
        work = original(*args, **kwargs)
        if work is not None:
            work.wait()
        return work

    if "deepspeed" in sys.modules and is_lowest_deepspeed():
        for name in "all_gather", "all_gather_into_tensor":
            wrap(sys.modules["deepspeed.comm"], name, gather)


def freeing[Case](cases: Iterable[Case]) -> Iterator[Case]:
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


def closing_groups[Case](cases: Iterable[Case]) -> Iterator[Case]:
    """Like ``freeing``, and close the groups that the package has made in a case; collective."""
    names = dist.distributed_c10d._world.pg_names
    for case in freeing(cases):
        before = set(names)
        yield case
        if dist.is_initialized():
            dist.barrier()
            ddp_buffers._channel.cache_clear()  # its group is closed below
            gc.collect()
        for group in set(names) - before:
            if "/" in names.get(group, ""):  # DeepSpeed keeps using the groups that it has made
                process_groups.release(group, os.getpid())
