"""Makes the public methods of one worker's engine behave as those of the whole job's engine.

DeepSpeed believes that the job consists of one replica. That is right for gradients and shards, and
wrong for batch sizes, sample counts and the shares of the data.
"""

from __future__ import annotations

import functools
from types import MethodType
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from consensus_opt.integrations.deepspeed._optimizer import EngineOptimizer
from consensus_opt.integrations.deepspeed._replica import Replica
from consensus_opt.patching import patched

INSIDE_REPLICA = (
    "backward",
    "_backward_epilogue",  # loss.backward() reduces gradients here
    "allreduce_gradients",
    "buffered_allreduce_fallback",
    "clip_fp32_gradients",
    "step",
    "save_checkpoint",
    "load_checkpoint",
    "load_moe_state_dict",
)
"""The methods of an engine that look up process groups while they run."""


def count_whole_job(engine: Any, workers: int) -> None:
    """Make batch sizes, sample counts and the data-parallel group those of all workers."""
    engine._config.train_batch_size *= workers
    engine.tput_timer.batch_size *= workers
    if engine.config.get("train_batch_size") is not None:
        engine.config["train_batch_size"] = engine.train_batch_size()
    # DeepCompile reduces gradients over this attribute; all else uses seq_data_parallel_group.
    engine.compile = patched(engine, data_parallel_group=engine.data_parallel_group)(engine.compile)
    engine.data_parallel_group, engine.dp_world_size = dist.group.WORLD, dist.get_world_size()


def share_data(engine: Any) -> None:
    """Make ``deepspeed_io`` divide the data among all ranks, not among those of one replica."""
    engine.deepspeed_io = patched(engine, mpu=None)(engine.deepspeed_io)


def count_steps(engine: Any, consensus: EngineOptimizer) -> None:
    """Run rounds after ``engine.step()``, and after ``step()`` of the engine's optimizer alone."""
    from deepspeed.utils import groups

    optimizer, destroy = engine.optimizer, engine.destroy
    local_step = optimizer.step
    masters: Any = consensus.inner

    def update(*args: Any, **kwargs: Any) -> Any:
        with masters.around_update():
            return local_step(*args, **kwargs)

    @functools.wraps(local_step)
    def step(_: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(groups.mpu, Replica):  # engine.step() is the caller, and counts this step
            return update(*args, **kwargs)
        with patched(masters, optimizer_step=engine.mpu.in_charge()(update)):
            return consensus.step(*args, **kwargs)

    @functools.wraps(destroy)
    def release() -> None:
        optimizer.step = local_step
        destroy()

    optimizer.step = MethodType(step, optimizer)  # torch's schedulers expect a bound method
    engine.step = lambda *args, **kwargs: consensus.step(*args, **kwargs)  # schedulers replace it
    engine.destroy = release


def scale_loss(engine: Any) -> None:
    """Scale the loss in fp16 at stage 0, which ``backward`` of DeepSpeed 0.19.8 forgets.

    Its optimizer divides the gradients by the scale all the same, and training stands still (pull
    request 8393 of DeepSpeed). The gradient of the loss is set, not multiplied: where ``backward``
    scales, nothing changes.
    """
    if not engine.fp16_enabled() or engine.zero_optimization():
        return
    backward = engine.backward

    @functools.wraps(backward)
    def scaled(loss: Tensor, retain_graph: bool = False, scale_wrt_gas: bool = True) -> Any:
        parts = engine.gradient_accumulation_steps() if scale_wrt_gas else 1
        scale = engine.optimizer.loss_scale / parts
        register: Any = loss.register_hook
        handle = register(lambda gradient: torch.full_like(gradient, scale))
        try:
            return backward(loss, retain_graph, scale_wrt_gas)
        finally:
            handle.remove()

    engine.backward = scaled
