"""Follows the loops of Trainer and Lightning under ``consensus-opt run``.

They know the length of training, and bring all ranks to each evaluation and to the end of the loop.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any

from consensus_opt.patching import after_import, wrap
from consensus_opt.prefix.job import PrefixedJob


def install(job: PrefixedJob) -> None:
    """Patch the frameworks, now or when they are imported."""
    after_import("transformers.trainer_callback", partial(_patch_callbacks, job))
    after_import("transformers.trainer", partial(_patch_trainer, job))
    for package in "lightning.pytorch", "pytorch_lightning":
        after_import(f"{package}.strategies.strategy", partial(_patch_strategy, job))
        after_import(f"{package}.loops.fit_loop", partial(_patch_fit_loop, job))


def _patch_callbacks(job: PrefixedJob, module: Any) -> None:
    wrap(module.CallbackHandler, "on_train_begin", partial(_from_trainer, job))
    wrap(module.CallbackHandler, "on_train_end", partial(_end_loop, job))


def _patch_trainer(job: PrefixedJob, module: Any) -> None:
    wrap(module.Trainer, "evaluation_loop", partial(_evaluate, job))


def _patch_strategy(job: PrefixedJob, module: Any) -> None:
    wrap(module.Strategy, "on_train_start", partial(_from_lightning, job))
    wrap(module.Strategy, "on_validation_start", partial(_validate, job))


def _patch_fit_loop(job: PrefixedJob, module: Any) -> None:
    wrap(module._FitLoop, "on_run_end", partial(_end_loop, job))  # it precedes the callbacks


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
