"""The patches of Lightning.

The workers' files for a checkpoint ``NAME`` are in the folder ``NAME.workers``.
"""

import math
import os
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from consensus_opt.checkpoint.files import allowing_numpy, intact, write
from consensus_opt.migrations.worker_files import upgrade_lightning_worker
from consensus_opt.patching import wrap_after_import
from consensus_opt.prefix.frameworks.worker_files import State, Worker
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.worker.log.metrics import latest_metrics

_WORKERS = "consensus_workers"
"""Key that ties worker files to their checkpoint: its original file name, and a random ID."""


def install(job: PrefixedJob) -> None:
    """Patch Lightning under both of its names, now or when it is imported."""

    def patch(module: str, path: str, around: Callable[..., Any]) -> None:
        for package in "lightning.pytorch", "pytorch_lightning":
            wrap_after_import(f"{package}.{module}", path, partial(around, job))

    patch("strategies.strategy", "Strategy.on_train_start", _begin_loop)
    patch("strategies.strategy", "Strategy.on_validation_start", _validate)
    patch("loops.fit_loop", "_FitLoop.on_run_end", _end_loop)  # before the callbacks
    logger = "trainer.connectors.logger_connector.logger_connector"
    patch(logger, "_LoggerConnector.update_train_step_metrics", _log)
    patch("trainer.trainer", "Trainer.save_checkpoint", _begin_save)
    patch("strategies.strategy", "Strategy.save_checkpoint", _save)
    patch("strategies.strategy", "Strategy.remove_checkpoint", _remove)
    patch("strategies.strategy", "Strategy.load_checkpoint", _read)
    patch("strategies.strategy", "Strategy.load_optimizer_state_dict", _load)


# ---------------------------------------------------------------------- the loop


def _begin_loop(job: PrefixedJob, original: Callable[..., Any], strategy: Any) -> None:
    """Tell the job how many steps are done, and how many there will be, for each optimizer.

    Lightning's numbers need a conversion, because ``global_step`` adds up the steps of all
    optimizers.
    """
    trainer = strategy.lightning_module.trainer
    optimizers = max(1, len(strategy.optimizers))
    total = trainer.estimated_stepping_batches
    if trainer.max_steps > 0:
        total = min(total, math.ceil(trainer.max_steps / optimizers))
    done = trainer.global_step
    if optimizers > 1:
        done = trainer.fit_loop.epoch_loop._batches_that_stepped
    job.serving(strategy).begin_loop(done, total)
    original(strategy)


def _validate(job: PrefixedJob, original: Callable[..., Any], strategy: Any) -> None:
    if strategy.lightning_module.trainer.world_size > 1:  # rank 0 may run a Trainer of its own
        job.serving(strategy).training.take_mean()
    original(strategy)


def _end_loop(job: PrefixedJob, original: Callable[..., Any], loop: Any) -> Any:
    job.serving(loop.trainer.strategy).training.end_loop()
    return original(loop)


def _log(job: PrefixedJob, original: Callable[..., Any], connector: Any) -> None:
    original(connector)
    trainer = connector.trainer
    is_due = connector.should_update_logs and not trainer.fit_loop._should_accumulate()
    if trainer.loggers and is_due and job.serving(trainer.strategy).is_on:
        connector.log_metrics(latest_metrics(len(trainer.optimizers)))


# ---------------------------------------------------------------------- checkpoints


def _worker_of(job: PrefixedJob, strategy: Any) -> Worker:
    """Return this rank's ``Worker``.

    It saves no file if an unedited script has a checkpoint plugin of its own, which may not expect
    further files.
    """
    serving = job.serving(strategy)
    has_peers = getattr(strategy, "world_size", 1) > 1 and strategy.lightning_module is not None
    has_files = has_peers and not (serving is job and _has_plugin(strategy))
    return Worker(serving, [strategy.lightning_module] if has_files else [], strategy.optimizers)


def _has_plugin(strategy: Any) -> bool:
    return type(strategy.checkpoint_io).__name__ != "TorchCheckpointIO"


def _is_plain_file(strategy: Any, path: str) -> bool:
    """Tell whether neither a plugin nor a remote file system stores this file."""
    return not _has_plugin(strategy) and "://" not in path


def _begin_save(
    job: PrefixedJob, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any
) -> Any:
    _worker_of(job, trainer.strategy).begin_save()
    return original(trainer, *args, **kwargs)


def _save(
    job: PrefixedJob,
    original: Callable[..., Any],
    strategy: Any,
    checkpoint: State,
    filepath: Any,
    storage_options: Any = None,
) -> None:
    """Save the workers first, so that their failure leaves an earlier checkpoint alone."""

    def write_file(state: State) -> None:
        file = f"{path}.workers/{worker.file.name}"
        if _is_plain_file(strategy, file):
            os.makedirs(os.path.dirname(file), exist_ok=True)
            write(file, state)
        else:
            strategy.checkpoint_io.save_checkpoint(state, file, storage_options)

    worker = _worker_of(job, strategy)
    if "optimizer_states" in checkpoint and worker.has_own_state:
        # The path may contain a metric that differs between ranks.
        path, save_id = strategy.broadcast((os.path.expanduser(filepath), secrets.token_hex(8)))
        # The checkpoint of identical workers stays as it is.
        mark = {_WORKERS: [os.path.basename(path), save_id]} if worker.differs else {}
        checkpoint = {**checkpoint, **mark}
        worker.save(f"{path}.workers", mark, write_file, is_collective=True)
    original(strategy, checkpoint, filepath, storage_options)


def _remove(job: PrefixedJob, original: Callable[..., Any], strategy: Any, filepath: Any) -> None:
    original(strategy, filepath)
    if _worker_of(job, strategy).has_own_state:
        original(strategy, f"{filepath}.workers")


def _read(
    _: PrefixedJob,
    original: Callable[..., Any],
    strategy: Any,
    checkpoint_path: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Read a checkpoint, and remember the keywords with which it was read.

    The worker's file may hold the same kinds of objects, so it is read with the same keywords.
    """
    strategy.consensus_read = kwargs
    if not _has_plugin(strategy) and os.path.isfile(str(checkpoint_path)):
        intact(Path(checkpoint_path), with_tensors=False)
    with allowing_numpy():
        return original(strategy, checkpoint_path, *args, **kwargs)


def _load(
    job: PrefixedJob, original: Callable[..., Any], strategy: Any, checkpoint: Mapping[str, Any]
) -> None:
    original(strategy, checkpoint)
    worker = _worker_of(job, strategy)
    worker.adopt_resumed()
    if worker.has_own_state:
        given = strategy.broadcast(os.path.expanduser(strategy.lightning_module.trainer.ckpt_path))
        find = partial(_find_file, strategy, given, worker.file.name, checkpoint.get(_WORKERS))
        worker.load(Path(f"{given}.workers"), find, strict=strategy.lightning_module.strict_loading)


def _find_file(strategy: Any, given: str, name: str, saved_as: list[str] | None) -> State | None:
    """Read a worker's file, also for a link to the checkpoint or a renamed copy of it."""
    options = getattr(strategy, "consensus_read", {})
    paths = [os.path.realpath(given), given] if os.path.islink(given) else [given]
    if saved_as is not None:
        paths += [os.path.join(os.path.dirname(path), saved_as[0]) for path in paths]
    for file in (f"{path}.workers/{name}" for path in dict.fromkeys(paths)):
        with suppress(FileNotFoundError), allowing_numpy():
            found = str(intact(Path(file))) if _is_plain_file(strategy, file) else file
            state: State = strategy.checkpoint_io.load_checkpoint(found, **options)
            if state.get(_WORKERS) == saved_as:
                return upgrade_lightning_worker(state)
    return None
