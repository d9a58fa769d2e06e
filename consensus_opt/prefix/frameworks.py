"""Follows the loops of Trainer and Lightning under ``consensus-opt run``.

They know the length of training, and bring all ranks to each evaluation and to the end of the loop.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from consensus_opt.patching import wrap_after_import
from consensus_opt.prefix.job import PrefixedJob


def install(job: PrefixedJob) -> None:
    """Patch the frameworks, now or when they are imported."""

    def patch(module: str, path: str, around: Callable[..., Any]) -> None:
        wrap_after_import(module, path, partial(around, job))

    patch("transformers.trainer_callback", "CallbackHandler.on_train_begin", _from_trainer)
    patch("transformers.trainer_callback", "CallbackHandler.on_train_end", _end_loop)
    patch("transformers.trainer", "Trainer.evaluation_loop", _evaluate)
    for package in "lightning.pytorch", "pytorch_lightning":
        patch(f"{package}.strategies.strategy", "Strategy.on_train_start", _from_lightning)
        patch(f"{package}.strategies.strategy", "Strategy.on_validation_start", _validate)
        patch(f"{package}.loops.fit_loop", "_FitLoop.on_run_end", _end_loop)  # before the callbacks


def _from_trainer(
    job: PrefixedJob, original: Any, handler: Any, args: Any, state: Any, *more: Any, **named: Any
) -> Any:
    job.begin_loop(state.global_step, state.max_steps)
    return original(handler, args, state, *more, **named)


def _from_lightning(job: PrefixedJob, original: Any, strategy: Any) -> None:
    """Convert Lightning's numbers: ``global_step`` adds up the steps of all optimizers."""
    trainer = strategy.lightning_module.trainer
    optimizers = max(1, len(strategy.optimizers))
    total = trainer.estimated_stepping_batches
    if trainer.max_steps > 0:
        total = min(total, math.ceil(trainer.max_steps / optimizers))
    done = trainer.global_step
    if optimizers > 1:
        done = trainer.fit_loop.epoch_loop._batches_that_stepped
    job.begin_loop(done, total)
    original(strategy)


def _evaluate(job: PrefixedJob, original: Any, /, *args: Any, **kwargs: Any) -> Any:
    job.training.evaluate()
    job.script.show(lambda _: True)
    return original(*args, **kwargs)


def _validate(job: PrefixedJob, original: Any, strategy: Any) -> None:
    if strategy.lightning_module.trainer.world_size > 1:  # rank 0 may run a Trainer of its own
        _evaluate(job, original, strategy)
    else:
        original(strategy)


def _end_loop(job: PrefixedJob, original: Any, /, *args: Any, **kwargs: Any) -> Any:
    job.training.end_loop()
    return original(*args, **kwargs)
