"""The patches of Hugging Face's Trainer and Accelerate."""

import json
import os
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch

from consensus_opt.checkpoint.files import allowing_numpy, read
from consensus_opt.patching import after_import, rebind, wrap_after_import
from consensus_opt.prefix.frameworks.worker_files import Worker
from consensus_opt.prefix.hidden_optimizer import STEPS
from consensus_opt.prefix.job import PrefixedJob
from consensus_opt.prefix.notices import say
from consensus_opt.worker.log.metrics import latest_metrics

_WRITTEN_LAST = "trainer_state.json"


def install(job: PrefixedJob) -> None:
    """Patch both libraries, now or when they are imported."""

    def patch(module: str, path: str, around: Callable[..., Any]) -> None:
        wrap_after_import(module, path, partial(around, job))

    patch("transformers.trainer_callback", "CallbackHandler.on_train_begin", _begin_loop)
    patch("transformers.trainer_callback", "CallbackHandler.on_train_end", _end_loop)
    patch("transformers.trainer", "Trainer.evaluation_loop", _evaluate)
    patch("transformers.trainer", "Trainer.log", _log)
    patch("transformers.trainer", "Trainer._save_checkpoint", _save_checkpoint)
    patch("transformers.trainer", "Trainer._save_optimizer_and_scheduler", _save_optimizer)
    patch("transformers.trainer", "Trainer._load_optimizer_and_scheduler", _load_optimizer)
    after_import("transformers.trainer_utils", _pass_over_incomplete_saves)
    on_signal = "transformers.trainer_jit_checkpoint"
    patch(on_signal, "JITCheckpointCallback.on_step_end", _stop_together)
    for event in "on_step_begin", "on_pre_optimizer_step", "on_epoch_end":
        patch(on_signal, f"JITCheckpointCallback.{event}", _wait_for_end_of_step)
    patch("accelerate.accelerator", "Accelerator.save_state", _save_state)
    patch("accelerate.accelerator", "Accelerator.load_state", _load_state)


# ---------------------------------------------------------------------- Trainer's loop


def _begin_loop(
    job: PrefixedJob,
    original: Callable[..., Any],
    handler: Any,
    args: Any,
    state: Any,
    *more: Any,
    **named: Any,
) -> Any:
    job.serving(handler).begin_loop(state.global_step, state.max_steps)
    return original(handler, args, state, *more, **named)


def _end_loop(
    job: PrefixedJob, original: Callable[..., Any], handler: Any, /, *args: Any, **kwargs: Any
) -> Any:
    job.serving(handler).training.end_loop()
    return original(handler, *args, **kwargs)


def _evaluate(
    job: PrefixedJob, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any
) -> Any:
    job.serving(trainer.accelerator).training.take_mean()
    return original(trainer, *args, **kwargs)


def _log(
    job: PrefixedJob,
    original: Callable[..., Any],
    trainer: Any,
    /,
    logs: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    if job.serving(trainer.accelerator).is_on and ("loss" in logs or "train_loss" in logs):
        logs.update(latest_metrics())
    return original(trainer, logs, *args, **kwargs)


def _wait_for_end_of_step(
    job: PrefixedJob, original: Callable[..., Any], callback: Any, /, *args: Any, **kwargs: Any
) -> None:
    """Skip an event at which Trainer would save on SIGTERM; ``_stop_together`` saves instead."""
    if not job.serving(callback.trainer.accelerator).is_on:
        original(callback, *args, **kwargs)


def _stop_together(
    job: PrefixedJob,
    original: Callable[..., Any],
    callback: Any,
    args: Any,
    state: Any,
    control: Any,
    **more: Any,
) -> None:
    """Save and stop on all ranks if any rank has received SIGTERM.

    The signal reaches the ranks in different steps, so they have to agree. Under local steps they
    do so only after a round.
    """
    trainer, manager = callback.trainer, callback.jit_manager
    if not job.serving(trainer.accelerator).is_on:
        original(callback, args, state, control, **more)
        return
    accelerator = trainer.accelerator
    hidden = STEPS.hidden_of(trainer.optimizer)
    for optimizer in [hidden] if hidden else getattr(accelerator, "consensus_optimizers", ()):
        if optimizer.workers.has_rounds and optimizer.rounds == getattr(callback, "rounds", 0):
            return
        callback.rounds = optimizer.rounds
    requested = torch.tensor(float(manager.is_checkpoint_requested), device=accelerator.device)
    requests = accelerator.reduce(requested, "sum")
    if not requests:
        return
    # Ranks that share a disk would race to remove the file that marks an incomplete checkpoint.
    manager.is_checkpoint_requested = args.should_save
    if args.should_save:
        original(callback, args, state, control, **more)
    else:
        control.should_save = False
        control.should_training_stop = True
        trainer._save_checkpoint(trainer.model, trial=None)


# ---------------------------------------------------------------------- Trainer's checkpoints


def _worker_of_trainer(job: PrefixedJob, trainer: Any) -> Worker:
    optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
    optimizers = [] if optimizer is None else [optimizer]
    return Worker(job.serving(trainer.accelerator), [trainer.model_wrapped], optimizers)


def _save_checkpoint(
    job: PrefixedJob, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any
) -> Any:
    _worker_of_trainer(job, trainer).begin_save()
    return original(trainer, *args, **kwargs)


def _save_optimizer(
    job: PrefixedJob, original: Callable[..., Any], trainer: Any, output_dir: str
) -> None:
    original(trainer, output_dir)
    _worker_of_trainer(job, trainer).save_in(Path(output_dir), is_collective=True)


def _load_optimizer(
    job: PrefixedJob, original: Callable[..., Any], trainer: Any, checkpoint: str | None
) -> None:
    with allowing_numpy():
        original(trainer, checkpoint)
    if checkpoint is not None:
        load_common = partial(load_renamed, trainer, checkpoint)
        _worker_of_trainer(job, trainer).load_from(Path(checkpoint), load_common=load_common)


def load_renamed(trainer: Any, checkpoint: str) -> None:
    """Load the weights that ``save_pretrained`` renamed or split, which Trainer skips.

    Tensors that the checkpoint does not hold keep their values.
    """
    if find_spec("transformers.conversion_mapping") is None:  # an application's older release
        return
    from transformers import PreTrainedModel
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.integrations.deepspeed import _apply_weight_conversions_to_state_dict

    model = trainer.accelerator.unwrap_model(trainer.model, keep_torch_compile=False)
    if not isinstance(model, PreTrainedModel) or model._hf_peft_config_loaded:
        return
    rules = getattr(model, "_weight_conversions", None) or get_model_conversion_mapping(model)
    found = _apply_weight_conversions_to_state_dict(model, _read_weights(checkpoint), rules)
    for weights in [found] if isinstance(found, dict) else found:  # a dict in transformers 5.0
        model.load_state_dict(weights, strict=False)


def _read_weights(checkpoint: str) -> dict[str, torch.Tensor]:
    """Read the model files that Trainer would choose in a checkpoint, if there are any."""
    from transformers.modeling_utils import load_state_dict

    names = [Path(checkpoint, name) for name in ("model.safetensors", "pytorch_model.bin")]
    indexes = [Path(f"{name}.index.json") for name in names]
    files = [file for file in (*names, *indexes) if file.is_file()][:1]
    if files and files[0] in indexes:
        shards = json.loads(files[0].read_text())["weight_map"].values()
        files = [Path(checkpoint, shard) for shard in sorted(set(shards))]
    return {key: value for file in files for key, value in load_state_dict(str(file)).items()}


def _pass_over_incomplete_saves(utilities: Any) -> None:
    original = utilities.get_last_checkpoint
    rebind("get_last_checkpoint", original, partial(_last_complete, original))


def _last_complete(original: Callable[..., Any], folder: Any) -> str | None:
    """Return the latest checkpoint that is complete.

    A lost machine may have cut the last save short, and every restart would fail on that
    checkpoint.
    """
    found: str | None = original(folder)
    if found is None or Path(found, _WRITTEN_LAST).exists():
        return found
    say(f"{found} has no {_WRITTEN_LAST}, so it is incomplete, and training does not resume there.")
    steps = (
        file.parent.name.removeprefix("checkpoint-")
        for file in Path(folder).glob(f"checkpoint-*/{_WRITTEN_LAST}")
    )
    latest = max(filter(str.isdecimal, steps), key=int, default=None)
    return latest and os.path.join(folder, f"checkpoint-{latest}")


# ---------------------------------------------------------------------- Accelerate's checkpoints


def _worker_of_accelerator(job: PrefixedJob, accelerator: Any) -> Worker:
    optimizers = [wrapper.optimizer for wrapper in accelerator._optimizers]
    return Worker(job.serving(accelerator), accelerator._models, optimizers)


def _save_state(
    job: PrefixedJob, original: Callable[..., Any], accelerator: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Save Accelerate's state, and then this worker's file.

    No message is sent, because many scripts call ``save_state`` on rank 0 alone.
    """
    folder = original(accelerator, *args, **kwargs)
    _worker_of_accelerator(job, accelerator).save_in(Path(folder), is_collective=False)
    return folder


def _load_state(
    job: PrefixedJob, original: Callable[..., Any], accelerator: Any, /, *args: Any, **kwargs: Any
) -> None:
    """Load Accelerate's state, and then this worker's file.

    The file is skipped in an unedited script that has taken local steps, because there rank 0 may
    call ``load_state`` alone, to export a model.
    """
    folders: list[str] = []
    hook = accelerator.register_load_state_pre_hook(lambda _, folder: folders.append(folder))
    with hook, allowing_numpy():
        original(accelerator, *args, **kwargs)
    worker = _worker_of_accelerator(job, accelerator)
    is_unedited = job.serving(accelerator) is job
    if not (is_unedited and worker.differs):
        options = args[1] if len(args) > 1 else kwargs.get("load_kwargs")
        reader = partial(torch.load, map_location="cpu", **options) if options else read
        worker.load_from(Path(folders[0]), reader)
