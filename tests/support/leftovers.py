"""Counts what changes of the method could leave behind in a process."""

import gc
import os
import time
import weakref
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch import nn

from consensus_opt import controlled_streaming, diloco, local_sgd, quantized_gradients


def footprint(model: nn.Module, optimizer: Any) -> dict[str, int]:
    tables = [vars(each) for each in (*model.modules(), optimizer, optimizer.inner)]
    hooks = sum(len(table[name]) for table in tables for name in table if name.endswith("_hooks"))
    return {
        "threads": len(os.listdir("/proc/self/task")),
        "files": len(os.listdir("/proc/self/fd")),
        "groups": len(dist.distributed_c10d._world.pg_map),
        "hooks": hooks + sum(len(p._post_accumulate_grad_hooks or ()) for p in model.parameters()),
    }


def assert_twenty_changes_leave_nothing(
    model: nn.Module, optimizer: Any, step: Callable[[], None]
) -> None:
    """Change a job that began with streaming twenty times, with the garbage collector off."""
    quantized = quantized_gradients(), quantized_gradients(32)
    methods = [quantized[0], controlled_streaming(), diloco(1), quantized[1], local_sgd(100)]
    step()
    step()
    gc.collect()
    gc.disable()
    try:
        optimizer.set_method(local_sgd(100))
        before = footprint(model, optimizer)
        for method in methods * 4:
            worker = weakref.ref(optimizer._worker)
            optimizer.set_method(method)
            assert worker() is None, method
            step()
            step()
        deadline = time.monotonic() + 30  # a thread may outlive the call that has ended it
        while any(count > before[name] for name, count in footprint(model, optimizer).items()):
            assert time.monotonic() < deadline, (footprint(model, optimizer), before)
            time.sleep(0.05)
    finally:
        gc.enable()
