"""Creates a script's engine with a ``"consensus"`` block, unless its configuration has one."""

from collections.abc import Callable
from dataclasses import replace
from functools import cache
from typing import Any

import torch.distributed as dist

from consensus_opt.backends.replica_size import ranks_per_worker
from consensus_opt.integrations.autopatch import block
from consensus_opt.integrations.deepspeed import config as configuration
from consensus_opt.integrations.deepspeed import consensus_of, start
from consensus_opt.integrations.deepspeed.library import check_version, init_distributed
from consensus_opt.methods import Method
from consensus_opt.optimizer.connection import Connection
from consensus_opt.prefix.deepspeed.memory import choose_workers
from consensus_opt.prefix.deepspeed.norm import EngineNorm
from consensus_opt.prefix.deepspeed.weights import register_load_hook, supervise_engine, weights_of
from consensus_opt.prefix.hidden_optimizer import patch_for_local_steps
from consensus_opt.prefix.job import PrefixedJob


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
        result = start(arguments)
        follow_block(job, _job_of_blocks(job), result[0])
        return result
    if dist.get_world_size() == 1:
        return plain()
    size = ranks_per_worker(replica_size, dist.get_world_size())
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


def _follow(job: PrefixedJob, engine: Any) -> None:
    """Keep the job's guarantees for an engine that has a method; collective."""
    optimizer = consensus_of(engine)
    if job.options.has_local_steps:
        EngineNorm(engine, optimizer)
    job.follow(
        optimizer,
        weights=weights_of(engine, optimizer),
        on_supervised=lambda: supervise_engine(engine, job.script),
        register_load_hook=lambda hook: register_load_hook(engine, job.script, hook),
    )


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
    patch_for_local_steps(process)
    return PrefixedJob(replace(process.options, records=None, may_change=True), process.script)


def _check(arguments: dict[str, Any], config: dict[str, Any], method: Method) -> None:
    """Raise what the adapter would raise for this method, without creating an engine."""
    check_version()
    block.consensus({block.BLOCK: {"method": method}})
    configuration.check_model(*map(arguments.get, ("model", "mpu", "mesh_param")))
    configuration.check_optimizer(arguments.get("optimizer"), arguments.get("lr_scheduler"), config)
    if method.keeps_workers_identical:
        configuration.check_quantized(config, arguments["model"], method)
        configuration.check_exchange(config, arguments["model"])
    configuration.engine_config(config, workers=1, optimizer=None)  # raises for refused settings
