"""Makes the public methods of one worker's engine behave as those of the whole job's engine.

DeepSpeed believes that the job consists of one replica. That is right for gradients and shards, and
wrong for batch sizes, sample counts and the sharding of the data.
"""

import functools
from types import MethodType
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import torch
import torch.distributed as dist
from torch import Tensor
lazy from deepspeed import zero
lazy from deepspeed.utils import groups

from consensus_opt.compression.checksums import checksum
from consensus_opt.engines.deepspeed.optimizer import EngineOptimizer
from consensus_opt.engines.deepspeed.replica import Replica
from consensus_opt.patching import origin_of, patched, require, wrap
from consensus_opt.worker.log.metrics import metrics_of

if TYPE_CHECKING:
    from collections.abc import Callable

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

_BY_GROUP: WeakValueDictionary[int, EngineOptimizer] = WeakValueDictionary()
"""The optimizers of ZeRO-3 engines, by the ``id`` of their data-parallel group."""


def check_names(engine: Any) -> None:
    """Raise ``ImportError`` if DeepSpeed lacks a name that a step, a save or a load would need."""
    needs = functools.partial(require, "deepspeed")
    needs(engine, "_backward_epilogue is_gradient_accumulation_boundary basic_optimizer")
    needs(engine, "_config.train_batch_size tput_timer.batch_size data_parallel_group deepspeed_io")
    needs(engine, "_checkpoint_tag_validation checkpoint_engine.is_decoupled global_samples")
    needs(engine, "load_universal_checkpoint use_node_local_storage save_non_zero_checkpoint")
    if (optimizer := engine.optimizer) is not engine.basic_optimizer:  # it has master weights
        needs(optimizer, "refresh_fp32_params")
        if not hasattr(optimizer, "bf16_groups"):  # BF16_Optimizer of 0.19.0 never skips an update
            needs(optimizer, "overflow")
        needs(optimizer, "fp16_groups" if hasattr(optimizer, "fp16_groups") else "update_lp_params")
    if engine.zero_optimization_stage() == 3:
        needs(optimizer, "fp16_groups fp32_partitioned_groups_flat persistent_parameters")
        needs(optimizer, "_reassign_or_swap_out_partitioned_parameters dp_process_group")
        needs(optimizer, "checkpoint_event_prologue checkpoint_event_epilogue _global_grad_norm")


def count_whole_job(engine: Any, workers: int) -> None:
    """Make batch sizes, sample counts and the data-parallel group those of all workers."""
    engine._config.train_batch_size *= workers
    engine.tput_timer.batch_size *= workers
    if engine.config.get("train_batch_size") is not None:
        engine.config["train_batch_size"] = engine.train_batch_size()
    # DeepCompile reduces gradients over this attribute; all else uses seq_data_parallel_group.
    engine.compile = patched(engine, data_parallel_group=engine.data_parallel_group)(engine.compile)
    engine.data_parallel_group = dist.group.WORLD
    engine.dp_world_size = dist.get_world_size()
    # Without an mpu, it divides the data among all ranks, and not among those of one replica.
    engine.deepspeed_io = patched(engine, mpu=None)(engine.deepspeed_io)


def count_steps(engine: Any, consensus: EngineOptimizer) -> None:
    """Run rounds after ``engine.step()``, and after ``step()`` of the engine's optimizer alone."""
    optimizer = engine.optimizer
    local_step = optimizer.step
    masters: Any = consensus.inner
    route: Any = consensus.workers.own.route

    def update(*args: Any, **kwargs: Any) -> Any:
        route.before_optimizer_step()
        with masters.around_update():
            return local_step(*args, **kwargs)

    @functools.wraps(local_step)
    def step(_: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(groups.mpu, Replica):  # engine.step() is the caller, and counts this step
            return update(*args, **kwargs)
        with patched(masters, optimizer_step=engine.mpu.activated()(update)):
            return consensus.step(*args, **kwargs)

    def release(destroy: Callable[[], None]) -> None:
        optimizer.step = local_step
        route.within_worker()
        destroy()

    optimizer.step = MethodType(step, optimizer)  # torch's schedulers expect a bound method
    engine.step = lambda *args, **kwargs: consensus.step(*args, **kwargs)  # schedulers replace it
    wrap(engine, "destroy", release)


def report_losses(engine: Any, consensus: EngineOptimizer) -> None:
    """Pass the loss of ``engine.backward`` to a method that needs it.

    Such a method weighs the workers by their loss, or pushes them apart.
    """

    def reporting(backward: Callable[..., Any], loss: Tensor, *args: Any, **kwargs: Any) -> Any:
        is_wanted = consensus.method.weighs_by == "loss" or consensus.method.pushes
        if is_wanted and consensus.backward_losses is not None:
            consensus.backward_losses.append(loss.detach())
        return backward(loss, *args, **kwargs)

    wrap(engine, "backward", reporting)


def write_metrics(engine: Any, consensus: EngineOptimizer) -> None:
    """Write our metrics to the engine's monitor after each round.

    Like the engine's own metrics, they are plotted against the number of samples.
    """
    monitor = consensus.workers.monitor

    def write(_: object) -> None:
        metrics = metrics_of(monitor.log).items()
        engine.monitor.write_events([(*metric, engine.global_samples) for metric in metrics])

    if engine.monitor.enabled:
        monitor.sinks = [*monitor.sinks, write]


def scale_loss(engine: Any) -> None:
    """Scale the loss in fp16 at stage 0, which ``backward`` of DeepSpeed 0.19.8 forgets.

    Its optimizer divides the gradients by the scale regardless, and training stalls (pull
    request 8393 of DeepSpeed). The gradient of the loss is set, not multiplied: where ``backward``
    scales, nothing changes.
    """
    if not engine.fp16_enabled() or engine.zero_optimization():
        return

    def scaled(
        backward: Callable[..., Any],
        loss: Any,
        retain_graph: bool = False,
        scale_wrt_gas: bool = True,
    ) -> Any:
        parts = engine.gradient_accumulation_steps() if scale_wrt_gas else 1
        scale = engine.optimizer.loss_scale / parts
        with loss.register_hook(lambda gradient: torch.full_like(gradient, scale)):
            return backward(loss, retain_graph, scale_wrt_gas)

    wrap(engine, "backward", scaled)


def share_writes(engine: Any, consensus: EngineOptimizer) -> None:
    """Make ``zero.GatheredParameters(modifier_rank=r)`` reach all workers under ZeRO stage 3.

    DeepSpeed broadcasts rank r's values in its data-parallel group, which here is one worker.
    Always broadcasting to all workers would overwrite their models where a ``with`` block only
    reads, or where each rank clips its own weights. So the values go to all workers only if no
    other worker has written.
    """
    if engine.zero_optimization_stage() == 3 and consensus.transport.size > 1:
        _BY_GROUP[id(engine.mpu.get_data_parallel_group())] = consensus
        _wrap(zero.GatheredParameters)


@functools.cache
def _wrap(kind: Any) -> None:
    """Patch the class ``GatheredParameters``, so that leaving it calls :func:`_share`."""
    construct, enter, leave = kind.__init__, kind.__enter__, kind.__exit__

    def __init__(block: Any, params: Any, modifier_rank: Any = None, *more: Any, **kw: Any) -> None:
        construct(block, params, None, *more, **kw)
        if modifier_rank is None or not block.enabled:
            return
        consensus = _BY_GROUP.get(id(block.params[0].ds_process_group))
        caller = origin_of(params).f_globals.get("__name__")
        if consensus is not None and caller != "deepspeed.runtime.engine":  # its exports and loads
            block._share = functools.partial(_share, consensus, block.params, modifier_rank)
            modifier_rank %= consensus.workers.shards.size
        construct(block, block.params, modifier_rank, *more, **kw)

    def __enter__(block: Any) -> None:
        enter(block)
        if hasattr(block, "_share"):
            block._before = _checksums(block.params)

    def __exit__(block: Any, *error: Any) -> Any:
        if hasattr(block, "_share"):
            block._share(block._before)
        return leave(block, *error)

    kind.__init__, kind.__enter__, kind.__exit__ = __init__, __enter__, __exit__


def _share(consensus: EngineOptimizer, params: list[Tensor], modifier: int, before: Tensor) -> None:
    """Broadcast the parameters that the global rank ``modifier`` has written; collective.

    Nothing is sent if another worker has written too. ``before`` has the checksums from the start
    of the block.
    """
    written = (_checksums(params) != before).int()
    if consensus.workers.context.join is not None:  # ranks without data do not come here
        if written.any():
            raise RuntimeError(
                "inside join(), what is written in GatheredParameters would stay in one "
                "worker; write it before or after the block of join()"
            )
        return
    is_other = consensus.transport.rank != modifier // consensus.workers.shards.size
    flags = written.new_tensor([is_other and written.any(), consensus.loaded_weights.is_noted])
    counts = torch.cat([flags, written * (dist.get_rank() == modifier)])
    dist.all_reduce(counts)
    others_wrote, has_loaded, *changed = counts.tolist()
    if has_loaded:
        consensus.loaded_weights.note()
    for parameter, is_changed in zip(params, changed, strict=True):
        if is_changed and not others_wrote:
            dist.broadcast(parameter.data.view(-1).view(torch.uint8), modifier)


def _checksums(params: list[Tensor]) -> Tensor:
    """Return a number for each parameter that changes with every write.

    The version counter shows a write of equal values, and the checksum shows a write through
    ``.data``.
    """
    return torch.stack([checksum(p.detach()) + p._version for p in params])
