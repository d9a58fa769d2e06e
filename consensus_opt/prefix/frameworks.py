"""Follows the loops of Trainer and Lightning under ``consensus-opt run``.

They know the length of training, and bring all ranks to each evaluation and to the end of the loop.
"""

import math
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from consensus_opt.patching import after_import, rebind, wrap_after_import
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.notices import say

_WRITTEN_LAST = "trainer_state.json"


def install(job: PrefixedJob) -> None:
    """Patch the frameworks, now or when they are imported."""

    def patch(module: str, path: str, around: Callable[..., Any]) -> None:
        wrap_after_import(module, path, partial(around, job))

    patch("transformers.trainer_callback", "CallbackHandler.on_train_begin", _from_trainer)
    patch("transformers.trainer_callback", "CallbackHandler.on_train_end", _end_loop)
    patch("transformers.trainer", "Trainer.evaluation_loop", _evaluate)
    after_import("transformers.trainer_utils", _pass_over_incomplete_saves)
    for package in "lightning.pytorch", "pytorch_lightning":
        patch(f"{package}.strategies.strategy", "Strategy.on_train_start", _from_lightning)
        patch(f"{package}.strategies.strategy", "Strategy.on_validation_start", _validate)
        patch(f"{package}.loops.fit_loop", "_FitLoop.on_run_end", _end_loop)  # before the callbacks


def _from_trainer(
    job: PrefixedJob, original: Any, handler: Any, args: Any, state: Any, *more: Any, **named: Any
) -> Any:
    job.begin_loop(state.global_step, state.max_steps)
    return original(handler, args, state, *more, **named)


def _pass_over_incomplete_saves(utilities: Any) -> None:
    original = utilities.get_last_checkpoint
    rebind("get_last_checkpoint", original, partial(_last_complete, original))


def _last_complete(original: Any, folder: Any) -> str | None:
    """Pass over a save that a lost machine has cut short, or every restart would fail on it."""
    found: str | None = original(folder)
    if found is None or Path(found, _WRITTEN_LAST).exists():
        return found
    say(f"{found} has no {_WRITTEN_LAST}, so it is incomplete, and training does not resume there.")
    steps = (
        each.parent.name.removeprefix("checkpoint-")
        for each in Path(folder).glob(f"checkpoint-*/{_WRITTEN_LAST}")
    )
    latest = max(filter(str.isdecimal, steps), key=int, default=None)
    return latest and os.path.join(folder, f"checkpoint-{latest}")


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
