"""Creates a script's engine with a ``"consensus"`` block, unless its configuration has one."""

from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from consensus_opt.backends.replica_size import ranks_per_worker
from consensus_opt.integrations.autopatch import block
from consensus_opt.integrations.deepspeed import config as configuration
from consensus_opt.integrations.deepspeed import consensus_of, start
from consensus_opt.integrations.deepspeed.library import check_version, init_distributed
from consensus_opt.methods import Method
from consensus_opt.prefix.deepspeed.memory import choose_workers
from consensus_opt.prefix.deepspeed.norm import EngineNorm
from consensus_opt.prefix.deepspeed.weights import register_load_hook, supervise_engine, weights_of
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.notices import say_on_rank_0

_SAVES_OWN = (
    "The workers' models differ, and what the application evaluates or exports on rank 0 is worker "
    "0's. To export their mean, add --total-steps {} to consensus-opt run, so that the last step "
    "averages them. DeepSpeed's checkpoints hold all workers, and "
    "consensus_opt.integrations.deepspeed.mean_state_dict(folder) also returns their mean."
)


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
        job.yield_to_block()
        return _start_with_scripts_block(job, arguments)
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
    follow(job, result[0])
    return result


def follow(job: PrefixedJob, engine: Any) -> None:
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


def _start_with_scripts_block(job: PrefixedJob, arguments: dict[str, Any]) -> Any:
    """Create the engine. If its workers will differ, say which model the application exports."""
    result = start(arguments)
    optimizer = consensus_of(result[0])
    if job.options.total_steps is None and optimizer.workers.has_rounds:
        say_on_rank_0(_SAVES_OWN.format(optimizer.total_steps or "N"))
    job.follow_block(optimizer)
    return result


def _check(arguments: dict[str, Any], config: dict[str, Any], method: Method) -> None:
    """Raise what the adapter would raise for this method, without creating an engine."""
    check_version()
    block.consensus({block.BLOCK: {"method": method}})
    configuration.check_model(*map(arguments.get, ("model", "mpu", "mesh_param")))
    configuration.check_optimizer(arguments.get("optimizer"), arguments.get("lr_scheduler"), config)
    if method.keeps_workers_identical:
        configuration.check_quantized(config, arguments["model"])
        configuration.check_exchange(config, arguments["model"])
    configuration.engine_config(config, workers=1, optimizer=None)  # raises for refused settings
