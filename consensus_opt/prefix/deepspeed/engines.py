"""Creates a script's engine with a ``"consensus"`` block, unless its configuration has one."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import Any

import torch.distributed as dist

from consensus_opt.backends.replica_size import ranks_per_worker
from consensus_opt.engines.deepspeed import block
from consensus_opt.engines.deepspeed import config as configuration
from consensus_opt.engines.deepspeed.library import check_version, init_distributed
from consensus_opt.engines.deepspeed.start import consensus_of, start
from consensus_opt.methods import Method
from consensus_opt.optimizer.connection import Connection
from consensus_opt.patching import wrap
from consensus_opt.prefix import streaming
from consensus_opt.prefix.deepspeed.memory import choose_workers
from consensus_opt.prefix.deepspeed.weights import weights_of
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.local_steps.weights import Weights
from consensus_opt.prefix.notices import say_on_rank_0


def initialize(job: PrefixedJob, arguments: dict[str, Any], plain: Callable[[], Any]) -> Any:
    """Create an engine; collective. ``plain`` passes the script's call to DeepSpeed unchanged."""
    config = block.read_config(arguments)
    has_block = config.get(block.BLOCK) is not None
    if block.is_disabled(config):
        job.step_aside('under DeepSpeed, because the block says "enabled": false')
    trains = arguments.get("optimizer") is not None or block.at(config, "optimizer.type")
    if not trains or block.is_disabled(config):
        return start(arguments) if has_block else plain()

    init_distributed(arguments)
    replica_size = job.agree_on_replica_size(have_met=False)
    if has_block:
        result = start_with_block(arguments)
        follow_block(job, _job_of_blocks(job), result[0])
        return result
    if dist.get_world_size() == 1:
        return plain()
    size = ranks_per_worker(replica_size, dist.get_world_size())
    if job.options.streaming and (obstacle := _obstacle(job.options.method, arguments, config)):
        job.keep_streaming(obstacle)
    try:
        _check(arguments, config, job.options.method)
        workers = choose_workers(job.options, arguments, config, size)
    except (ImportError, ValueError) as error:
        job.step_aside(f"under DeepSpeed: {error}")
        return plain()

    config[block.BLOCK] = {"method": job.options.method, "replica_size": workers.size}
    job.is_handled = True
    with block.only_config(arguments):
        result = start(arguments | {"config": config}, _is_scripts_own=False)
    log = consensus_of(result[0]).workers.monitor.log
    log.start_note = f"{workers.note} {log.start_note}".strip()
    _follow(job, result[0])
    return result


def start_with_block(arguments: dict[str, Any], _: object = None) -> Any:
    """Create an engine from the user's block, in which streaming selects low-rank gradients."""
    return start(arguments, choose=_in_place_of_streaming)


def _in_place_of_streaming(
    named: Method, arguments: dict[str, Any], config: dict[str, Any]
) -> Method:
    method = streaming.in_place_of_streaming(named)
    if method is named:
        return named
    init_distributed(arguments)  # only rank 0 writes the line
    if obstacle := _obstacle(method, arguments, config):
        say_on_rank_0(streaming.notice_of_obstacle(named, obstacle))
        return named
    say_on_rank_0(streaming.notice_of_choice(named))
    return method


def _obstacle(method: Method, arguments: dict[str, Any], config: dict[str, Any]) -> str:
    """Return what keeps an engine from a method with identical workers, if anything does."""
    try:
        _check_identical(method, arguments["model"], config)
    except ValueError as error:
        return str(error).partition("combined with ")[2].partition(";")[0]
    return ""


def _check_identical(method: Method, model: Any, config: dict[str, Any]) -> None:
    configuration.check_quantized(config, model, method)
    configuration.check_exchange(config, model, method.name)


def _follow(job: PrefixedJob, engine: Any) -> None:
    """Apply the job's options to an engine that has a method; collective."""
    optimizer = consensus_of(engine)
    weights = weights_of(engine, optimizer)
    job.follow(optimizer, weights)
    wrap(engine, "backward", job.losses.backward)
    wrap(engine, "step", partial(_step, optimizer, weights))
    wrap(engine, "save_checkpoint", partial(_save, optimizer))
    wrap(engine, "load_checkpoint", partial(_load, optimizer))


def _step(
    optimizer: Any, weights: Weights, original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """A step that only accumulates would leave the worker's own persistent parameters in place."""
    if optimizer.mean_model.set_aside() and not optimizer.inner.steps_next:
        weights.release()
    return original(*args, **kwargs)


def _save(optimizer: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """A checkpoint holds all workers, so that the job resumes exactly."""
    with optimizer.workers.own_weights():
        return original(*args, **kwargs)


def _load(optimizer: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """The script may evaluate at once, so it gets the mean of the workers that it has loaded."""
    with optimizer.workers.own_weights():
        result = original(*args, **kwargs)
        optimizer._changes.unite()
    optimizer.workers.after_loading()
    return result


def follow_block(process: PrefixedJob, job: PrefixedJob, engine: Any) -> None:
    """Let a job beside that of the process follow an engine with the user's block; collective."""
    optimizer = consensus_of(engine)
    process.yield_to_block()
    process.add_sinks(optimizer)
    Connection.is_in_use = False  # the prefix need not yield to an optimizer that it follows
    job.training.total_steps = process.options.total_steps
    if optimizer.workers.monitor.expected_steps is None:  # a scheduler's length is only a hint
        job.training.own_lengths[optimizer] = optimizer.total_steps
    _follow(job, engine)


@cache
def _job_of_blocks(process: PrefixedJob) -> PrefixedJob:
    """Return the job of the engines that the script itself makes with a block."""
    options = replace(process.options, records=None, may_change=True, streaming=None)
    return PrefixedJob(options, process)


def _check(arguments: dict[str, Any], config: dict[str, Any], method: Method) -> None:
    """Raise what the adapter would raise for this method, without creating an engine."""
    check_version()
    block.consensus({block.BLOCK: {"method": method}})
    configuration.check_model(*map(arguments.get, ("model", "mpu", "mesh_param")))
    configuration.check_optimizer(arguments.get("optimizer"), arguments.get("lr_scheduler"), config)
    if method.keeps_workers_identical:
        _check_identical(method, arguments["model"], config)
    configuration.engine_config(config, workers=1, optimizer=None)  # raises for refused settings
