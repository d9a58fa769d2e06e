"""Creates a script's DeepSpeed engine, and gives it a block unless its configuration has one.

The block is the ``"consensus"`` entry of DeepSpeed's configuration, which names the method.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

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

if TYPE_CHECKING:
    from consensus_opt.optimizer import ConsensusOptimizer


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
    """Return why an engine cannot use a method with identical workers, or an empty text."""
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
    """Call ``engine.step()``, after dropping the gathered weights if the step only accumulates.

    Such a step would otherwise leave the worker's own values in ZeRO-3's persistent parameters.
    """
    if optimizer.mean_model.set_aside() and not optimizer.inner.steps_next:
        weights.release()
    return original(*args, **kwargs)


def _save(
    optimizer: ConsensusOptimizer, original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Save a checkpoint with each worker's own weights, so that the job can resume exactly."""
    with optimizer.workers.own_weights():
        return original(*args, **kwargs)


def _load(
    optimizer: ConsensusOptimizer, original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Load each worker's own weights, and then take their mean: the script may evaluate at once."""
    with optimizer.workers.own_weights():
        result = original(*args, **kwargs)
        optimizer._changes.unite()
    optimizer.workers.after_loading()
    return result


def follow_block(process: PrefixedJob, job: PrefixedJob, engine: Any) -> None:
    """Let ``job`` follow an engine that has its method from the user's block; collective.

    ``process`` is the job of the whole process, which contributes ``--records`` and
    ``--total-steps``.
    """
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
